"""Read-only cross-shard transactions, which normally take no locks and write to no log.

Each group returns the versions of the keys along with the results of the reads; then the versions are read a
second time. If they are equal, all results were valid at one instant between the two rounds (a double
collect: Afek et al., "Atomic snapshots of shared memory", 1993). A key that another transaction has locked
fails the check, because that transaction may already have committed. Under constant writes the transaction
falls back to two-phase commit, which locks the keys.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from comity.node.clients.outage import is_outage_error
from comity.node.groups.internal_requests import read_from_groups
from comity.node.runtime.errors import NO_QUORUM
from comity.node.txn.commit.coordinator import TxnCoordinator
from comity.node.txn.commit.plans import CommitPlan, Parts
from comity.node.txn.retries import LOCK_FREE_ATTEMPTS, TRANSIENT_ERRORS
from comity.node.txn.stage import Stage
from comity.store.commands.two_phase import (
    CHANGED,
    REFUSED,
    decode_versions_reply,
    encode_versions,
    encode_versions_reply,
)
from comity.store.machine.lock_checks import key_accesses
from comity.store.state.key_versions import has_changed

Versions = dict[int, tuple[Sequence[bytes], bytes]]
"""The keys that were read and the encoded reply with their versions, by group number."""


@dataclass(eq=False)
class LockFreeReads(Stage):
    """The validate stage of the transactions that read from several groups and write nothing."""

    coordinator: TxnCoordinator

    def begin(self, plan: CommitPlan, tries: int = LOCK_FREE_ATTEMPTS) -> None:
        """Read from all groups, then validate that the results form a consistent snapshot.

        Falls back to two-phase commit after `tries` failed attempts, or if a key is locked, has moved or is
        not named in the arguments.
        """
        keys = _keys_by_group(plan)
        lock = partial(self.lock_when_available if plan.txn.is_repeatable else self.coordinator.begin, plan)
        if keys is None or not tries:
            lock()
            return
        tries = 1 if plan.is_revocable else tries  # Its locks cost no more than another attempt.
        found: Versions = {}

        def record(number: int, replies: list[bytes]) -> None:
            if not plan.unanswered:
                return
            found[number] = keys[number], replies[0]
            for position, reply in zip(plan.parts[number].reply_positions, replies[1:], strict=True):
                plan.replies[position] = reply
            plan.parts[number].answered = True
            if plan.on_read is not None:
                plan.on_read(plan)

        def done() -> None:
            if len(found) < len(keys):
                lock()  # Some keys are locked or have moved; the coordinator handles both.
            elif True in (changes := _changes_to_watches(plan, found)):
                self.retries.fail(plan.txn, CHANGED)
            elif None in changes:
                lock()
            else:
                self._validate(plan, found, partial(self.begin, plan, tries - 1))

        commands = {
            number: [encode_versions(plan.version, keys[number]), *part.commands]
            for number, part in plan.parts.items()
        }
        self._read(plan, commands, record, done)

    def lock_when_available(self, plan: CommitPlan) -> None:
        """Start two-phase commit for a plan with one command per group, once the groups that may lack a
        leader have answered a read. Without their votes, the others would hold locks for the whole outage.
        """

        def on_read(errors: list[bytes]) -> None:
            if not plan.unanswered:
                return
            if not any(map(is_outage_error, errors)):
                self.coordinator.begin(plan)
            elif self.retries.after_failed_read(plan.txn, NO_QUORUM):
                self.lock_when_available(plan)

        probes = [
            (group, [encode_versions(plan.version, part.commands[0][1:2])], lambda _: None)
            for number, part in plan.parts.items()
            if (group := self.router.serving_handle(number)).may_lack_leader()
        ]
        read_from_groups(probes, on_read)

    def validate_reads(self, plan: CommitPlan, parts: Parts) -> None:
        """Validate the read set of a run on fetched keys, which was the first round."""
        found: Versions = {
            number: (
                [read[0] for read in part.watches],
                encode_versions_reply([read[1:] for read in part.watches]),
            )
            for number, part in parts.items()
        }
        self._validate(plan, found, partial(self.coordinator.begin, plan))

    def _validate(self, plan: CommitPlan, found: Versions, otherwise: Callable[[], None]) -> None:
        """Read the versions of the keys in `found` a second time. If none has changed, the reads formed a
        consistent snapshot, so reply to the client. Otherwise call `otherwise`.
        """
        current: dict[int, list[bytes]] = {}

        def done() -> None:
            outage = self.clients.outage
            if outage.is_active and any(outage.is_outdated(txn.request) for txn in plan.unanswered):
                self.coordinator.retry(plan, REFUSED, 0)
            elif current == {number: [versions] for number, (_, versions) in found.items()} or (
                _is_plain(plan) and _only_stamps_of_existing_keys_differ(found, current)
            ):
                self.coordinator.answer([plan])
            elif plan.reexecute is not None and (changed := _groups_with_new_versions(found, current)):
                self.coordinator.retry(plan, CHANGED, changed[0])
            else:
                otherwise()

        commands = {number: [encode_versions(plan.version, keys)] for number, (keys, _) in found.items()}
        self._read(plan, commands, current.__setitem__, done)

    def _read(
        self,
        plan: CommitPlan,
        commands: dict[int, list[list[bytes]]],
        record: Callable[[int, list[bytes]], None],
        done: Callable[[], None],
    ) -> None:
        """Pass each group's replies to `record`, and then call `done`, unless a group rejects the reads. One
        that fails for a transient reason is left out.
        """

        def on_read(errors: list[bytes]) -> None:
            rejections = [error for error in errors if error not in TRANSIENT_ERRORS]
            if rejections and not plan.may_blame_cache(rejections[0]):
                for txn in plan.unanswered:
                    self.retries.after_failed_read(txn, rejections[0])
            if plan.unanswered:
                done()

        reads = [
            (group, each, partial(record, number))
            for number, each in commands.items()
            if (group := self.router.serving_handle(number)) is not self.router.unknown_placeholder
        ]
        request = plan.txn.request
        session = request.session.fork() if _is_plain(plan) else None  # Later reads must not be older.
        read_from_groups(reads, on_read, request.protocol, session)


def _is_plain(plan: CommitPlan) -> bool:
    """Return whether a plan has reads that the client has not put into a transaction."""
    return plan.txn.is_repeatable or plan.is_revocable


def _only_stamps_of_existing_keys_differ(found: Versions, current: dict[int, list[bytes]]) -> bool:
    """Return whether no key has changed. Keys share deletion stamps, which only a missing key depends on."""

    def states(reply: bytes) -> list[tuple[int, int]]:
        return [(version, 0 if version else stamp) for version, stamp in decode_versions_reply(reply)]

    return len(current) == len(found) and all(
        states(replies[0]) == states(found[number][1]) for number, replies in current.items()
    )


def _groups_with_new_versions(found: Versions, current: dict[int, list[bytes]]) -> list[int]:
    """Return the groups in which a key has certainly changed. A new deletion stamp may be another key's."""

    def versions(reply: bytes) -> list[int]:
        return [version for version, _ in decode_versions_reply(reply)]

    return [
        number for number, replies in current.items() if versions(replies[0]) != versions(found[number][1])
    ]


def _changes_to_watches(plan: CommitPlan, found: Versions) -> set[bool | None]:
    """Return the results of `has_changed` for the watched keys."""
    changes: set[bool | None] = set()
    for number, part in plan.parts.items():
        if part.watches:
            keys, encoded = found[number]
            versions = dict(zip(keys, decode_versions_reply(encoded), strict=True))
            changes.update(has_changed(watch, versions[watch[0]]) for watch in part.watches)
    return changes


def _keys_by_group(plan: CommitPlan) -> dict[int, list[bytes]] | None:
    """Return the keys that the transaction reads, by group, or None if its arguments do not name them all."""
    found = {}
    for number, part in plan.parts.items():
        named = [keys for args in part.commands for keys, _ in key_accesses(args)]
        if None in named:
            return None
        keys = {key: None for group_keys in named for key in group_keys or ()}
        found[number] = list(keys | dict.fromkeys(watch[0] for watch in part.watches))
    return found if all(found.values()) else None
