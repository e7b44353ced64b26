"""Read-only cross-shard transactions, which normally take no locks and write to no log.

Each group returns the versions of the keys along with the results of the reads; then the versions are read a
second time. If they are equal, all results were valid at one instant between the two rounds (a double
collect: Afek et al., "Atomic snapshots of shared memory", 1993). A key that another transaction has locked
fails the check, because that transaction may already have committed. Under constant writes the transaction
falls back to two-phase commit, which locks the keys.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.node.dispatch.local import Commands
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.node.txn.coordinator import TxnCoordinator
from comity.node.txn.model import Txn
from comity.store.commands import migration, two_phase
from comity.store.machine.lock_checks import key_accesses

LOCK_FREE_ATTEMPTS = 3
"""The number of lock-free attempts before a transaction falls back to two-phase commit."""

TRANSIENT_ERRORS = frozenset({HELD, MOVED, OVERLOADED, migration.MOVED})
"""The errors that mean a group is temporarily unavailable or overloaded, or that its keys have moved."""

Versions = Mapping[int, tuple[Sequence[bytes], bytes]]
"""The keys that were read and the encoded reply with their versions, by group number."""


@dataclass(eq=False)
class ReadOnlyTxns(Commands):
    """The executor of lock-free, read-only cross-shard transactions for this node's clients."""

    coordinator: TxnCoordinator

    def begin(self, txn: Txn, tries: int = LOCK_FREE_ATTEMPTS) -> None:
        """Read from all groups, then validate that the results form a consistent snapshot.

        Falls back to two-phase commit after `tries` failed attempts, or if a key is locked, has moved or is
        not named in the arguments.
        """
        keys = _keys_by_group(txn)
        if keys is None or not tries:
            self.coordinator.begin(txn)
            return
        found: dict[int, tuple[Sequence[bytes], bytes]] = {}
        rejections: list[bytes] = []
        pending = set(keys)

        def on_read(number: int, replies: list[bytes]) -> None:
            """Record one group's versions and replies. Once all groups have answered, validate the reads,
            fall back to two-phase commit, or reply with the failure.
            """
            if number not in pending:
                return
            pending.discard(number)
            part = txn.participants[number]
            if len(replies) != 1 + len(part.reply_positions):  # A proxy has split the commands.
                replies = [OVERLOADED]
            if replies[0][:1] == b"$":
                found[number] = keys[number], replies[0]
                for position, reply in zip(part.reply_positions, replies[1:], strict=True):
                    txn.replies[position] = reply
            elif replies[0] not in TRANSIENT_ERRORS:
                rejections.append(replies[0])
            if pending or txn.request.done:
                return
            if rejections:
                self.clients.deliver([txn.request], rejections[:1])
            elif len(found) < len(keys):
                self.coordinator.begin(
                    txn
                )  # Some keys are locked or have moved; the coordinator handles both.
            elif self._watched_key_changed(txn, found):
                self.clients.deliver([txn.request], [resp.null_array(txn.request.connection.protocol)])
            else:
                self.validate(txn, found, partial(self.begin, txn, tries - 1))

        for number, group_keys in keys.items():
            commands = [
                two_phase.encode_versions(txn.version, group_keys),
                *txn.participants[number].commands,
            ]
            self._submit(txn, number, commands, partial(on_read, number))

    def validate(self, txn: Txn, found: Versions, otherwise: Callable[[], None]) -> None:
        """Read the versions of the keys in `found` a second time. If none has changed, the reads formed a
        consistent snapshot, so reply to the client. Otherwise call `otherwise`.
        """
        pending, agreed = set(found), [True]
        rejections: list[bytes] = []

        def on_versions(number: int, replies: list[bytes]) -> None:
            """Compare one group's versions with the earlier ones, and conclude once all groups have
            answered.
            """
            pending.discard(number)
            if replies[0] != found[number][1]:
                agreed[0] = False
                if replies[0][:1] != b"$" and replies[0] not in TRANSIENT_ERRORS:
                    rejections.append(replies[0])
            if pending or txn.request.done:
                return
            if rejections:
                self.clients.deliver([txn.request], rejections[:1])
            elif agreed[0]:
                self.clients.deliver([txn.request], [txn.combine_replies(txn.replies)])
            else:
                otherwise()

        for number, (keys, _) in found.items():
            self._submit(
                txn, number, [two_phase.encode_versions(txn.version, keys)], partial(on_versions, number)
            )

    def _submit(
        self, txn: Txn, number: int, commands: list[list[bytes]], then: Callable[[list[bytes]], None]
    ) -> None:
        group = self.router.serving_handle(number)
        if group is self.router.unknown_placeholder:
            then([HELD])
        else:
            submit_or_fail(group, commands, then, txn.request.connection.protocol)

    def _watched_key_changed(self, txn: Txn, found: Versions) -> bool:
        """Return True if a watched key has changed since WATCH."""
        for number, part in txn.participants.items():
            if part.watches:
                keys, encoded = found[number]
                versions = dict(zip(keys, two_phase.decode_versions_reply(encoded), strict=True))
                if any(versions[key] != (version, deleted) for key, version, deleted in part.watches):
                    return True
        return False


def _keys_by_group(txn: Txn) -> dict[int, list[bytes]] | None:
    """Return the keys that the transaction reads, by group, or None if its arguments do not name them all."""
    found = {}
    for number, part in txn.participants.items():
        named = [keys for args in part.commands for keys, _ in key_accesses(args)]
        if None in named:
            return None
        keys = {key: None for group_keys in named for key in group_keys or ()}
        found[number] = list(keys | dict.fromkeys(watch[0] for watch in part.watches))
    return found if all(found.values()) else None
