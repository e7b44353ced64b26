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
from comity.store.lock_checks import key_accesses

TRIES = 3
"""The number of lock-free attempts before a transaction falls back to two-phase commit."""

PASSING = frozenset({HELD, MOVED, OVERLOADED, migration.MOVED})
"""The errors that mean a group is temporarily unavailable or overloaded, or that its keys have moved."""

Versions = Mapping[int, tuple[Sequence[bytes], bytes]]
"""The keys that were read and the encoded reply with their versions, by group number."""


@dataclass(eq=False)
class ReadOnlyTxns(Commands):
    """The executor of lock-free, read-only cross-shard transactions for this node's clients."""

    across: TxnCoordinator

    def begin(self, work: Txn, tries: int = TRIES) -> None:
        """Read from all groups, then validate that the results form a consistent snapshot."""
        keys = _keys(work)
        if keys is None or not tries:
            self.across.begin(work)
            return
        found: dict[int, tuple[Sequence[bytes], bytes]] = {}
        refusals: list[bytes] = []
        awaited = set(keys)

        def read(number: int, replies: list[bytes]) -> None:
            awaited.discard(number)
            part = work.parts[number]
            if replies[0][:1] == b"$" and len(replies) == 1 + len(part.places):
                found[number] = keys[number], replies[0]
                for place, reply in zip(part.places, replies[1:], strict=True):
                    work.replies[place] = reply
            elif replies[0] not in PASSING:
                refusals.append(replies[0])
            if awaited or work.run.done:
                return
            if refusals:
                self.clients.deliver([work.run], refusals[:1])
            elif len(found) < len(keys):
                self.across.begin(work)  # Some keys are locked or have moved; the coordinator handles both.
            elif self._have_changed(work, found):
                self.clients.deliver([work.run], [resp.null_array(work.run.connection.protocol)])
            else:
                self.confirm(work, found, partial(self.begin, work, tries - 1))

        for number, some in keys.items():
            commands = [two_phase.encode_versions(work.version, some), *work.parts[number].commands]
            self._ask(work, number, commands, partial(read, number))

    def confirm(self, work: Txn, found: Versions, otherwise: Callable[[], None]) -> None:
        """Read the versions again. Reply to the client if none has changed, and otherwise call
        `otherwise`.
        """
        awaited, agreed = set(found), [True]
        refusals: list[bytes] = []

        def look(number: int, replies: list[bytes]) -> None:
            awaited.discard(number)
            if replies[0] != found[number][1]:
                agreed[0] = False
                if replies[0][:1] != b"$" and replies[0] not in PASSING:
                    refusals.append(replies[0])
            if awaited or work.run.done:
                return
            if refusals:
                self.clients.deliver([work.run], refusals[:1])
            elif agreed[0]:
                self.clients.deliver([work.run], [work.join(work.replies)])
            else:
                otherwise()

        for number, (keys, _) in found.items():
            self._ask(work, number, [two_phase.encode_versions(work.version, keys)], partial(look, number))

    def _ask(
        self, work: Txn, number: int, commands: list[list[bytes]], then: Callable[[list[bytes]], None]
    ) -> None:
        served = self.directory.serving(number)
        if served is self.directory.unknown:
            then([HELD])
        else:
            submit_or_fail(served, commands, then, work.run.connection.protocol)

    def _have_changed(self, work: Txn, found: Versions) -> bool:
        """Return True if a watched key has changed since WATCH."""
        for number, part in work.parts.items():
            if part.watches:
                keys, told = found[number]
                versions = dict(zip(keys, two_phase.decode_versions_reply(told), strict=True))
                if any(versions[key] != (version, deleted) for key, version, deleted in part.watches):
                    return True
        return False


def _keys(work: Txn) -> dict[int, list[bytes]] | None:
    """Return the keys that the transaction reads, by group, or None if its arguments do not name them all."""
    found = {}
    for number, part in work.parts.items():
        named = [keys for args in part.commands for keys, _ in key_accesses(args)]
        if None in named:
            return None
        keys = {key: None for some in named for key in some or ()}
        found[number] = list(keys | dict.fromkeys(watch[0] for watch in part.watches))
    return found if all(found.values()) else None
