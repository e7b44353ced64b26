"""Continues the logs of a restored recovery point to one instant just before a destructive command.

A flush reaches its groups at different times, since a transaction's locks delay it. So the logs are merged in
the order of their time stamps, and end at the command's first effect in any of them. Three rules hold
whatever the leaders' clocks say:

- Each log passes the event's marker, and so has every write that was acknowledged before the command.
- No log passes the command's effect.
- No log passes the commit of a transaction until all participants have passed their votes.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from io import SEEK_END, BytesIO
from typing import IO, NamedTuple

import msgspec

from comity.backup.archive import ephemeral_cipher
from comity.backup.errors import OvertakenError
from comity.backup.format import AnyPiece, Entries
from comity.backup.replay import Replay
from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces import destructive_events
from comity.keyspaces.catalogue import Catalogue, CatalogueDecoder, DestructiveEvent
from comity.node.clients.command_info import without_once
from comity.node.dispatch.flushes.destructive import DROP_WITH_DOCUMENTS, flush_target
from comity.replica import NEVER, Committed, EntryKind
from comity.store.commands.migration import DELETE_MIGRATED
from comity.store.commands.two_phase import DECIDE, committed_by
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import decode_batch, decode_proposal
from comity.store.search.definitions import index_emptied_by
from comity.store.state.txn_table import TxnId


class _Entry(NamedTuple):
    """A log entry that has yet to be applied."""

    logged: Committed
    stamp_ms: int
    commits: dict[TxnId, list[int]]
    """The transactions that it commits, with their participants."""
    emptied_indexes: list[int]
    """The search indexes whose documents it deletes."""
    deletes_moved_keys: bool


def _read(entry: Committed) -> _Entry:
    stamp_ms, commits, emptied, deletes_moved_keys = 0, {}, [], False
    with suppress(msgspec.MsgspecError):
        if entry.kind == EntryKind.COMMAND:
            proposal = decode_proposal(entry.payload)
            stamp_ms = proposal.stamp_ms
            for args in (args for batch in proposal.batches for args in decode_batch(batch).commands if args):
                if args[0] == DECIDE:
                    commits.update(committed_by(args))
                elif args[0] == DELETE_MIGRATED:
                    deletes_moved_keys = True
                elif (search_index := index_emptied_by(args)) is not None:
                    emptied.append(search_index)
    return _Entry(entry, stamp_ms, commits, emptied, deletes_moved_keys)


_GAP = Committed(NEVER, 0, EntryKind.NOOP, b"")
"""An entry that continues no log."""


class _Queue:
    """The next entries of a log. All but the first record wait in a file, because the entries between two
    recovery points can be those of a long absence of the backup.
    """

    def __init__(self, aside: IO[bytes]) -> None:
        self._aside, self._cipher = aside, ephemeral_cipher()
        self._loaded = deque[_Entry]()
        self._stored = deque[tuple[int, int]]()
        """The offset and size of each later record."""

    def __bool__(self) -> bool:
        return bool(self._loaded)

    @property
    def first(self) -> _Entry:
        return self._loaded[0]

    def extend(self, entries: list[Committed]) -> None:
        if self._loaded:
            data = self._cipher.encrypt(msgspec.msgpack.encode(entries))
            self._stored.append((self._aside.seek(0, SEEK_END), len(data)))
            self._aside.write(data)
        else:
            self._loaded.extend(map(_read, entries))

    def popleft(self) -> _Entry:
        entry = self._loaded.popleft()
        if self._stored and not self._loaded:
            offset, size = self._stored.popleft()
            self._aside.seek(offset)
            data = self._cipher.decrypt(self._aside.read(size))
            self.extend(msgspec.msgpack.decode(data, type=list[Committed]))
        return entry


class _FlushReached(BaseException):
    """Stops a state machine in the middle of a log entry. It would turn an `Exception` into a reply."""


def _has_flush(commands: Iterable[list[bytes] | bytes]) -> bool:
    return any(isinstance(args, list) and args and flush_target(without_once(args), 0) for args in commands)


def _stop_at_flush() -> None:
    raise _FlushReached


def _stop_at_flushing_transaction(commands: Iterable[list[bytes] | bytes]) -> None:
    """Stop before a transaction or script that flushes. No client has seen a state in the middle of it."""
    if _has_flush(commands):
        raise _FlushReached


class EventCut:
    """Applies the log entries between the last recovery point and an event. They wait in `aside`."""

    def __init__(
        self,
        replaying: Replay,
        event: DestructiveEvent,
        markers: Mapping[int, int],
        aside: IO[bytes] | None = None,
    ) -> None:
        self._replaying, self._event, self._markers = replaying, event, markers
        image = replaying.image
        self._machines = image.machines
        self.running = {
            number: _Queue(aside or BytesIO())
            for number in image.machines
            if not image.groups[number].holders
        }
        """The next entries of each log that has not ended."""
        names = {*dict(event.keyspaces), *event.kept}
        self.affected = {
            number for number, each in image.groups.items() if keyspace_of_group(each.name) in names
        }
        self.reached: set[int] = set()
        """The groups whose logs have ended at the event, and not at a gap."""
        self.left_behind: set[int] = set()
        """The groups that lack their part of a transaction."""
        self.catalogue: Catalogue | None = None
        """The catalogue at the moment when it got the event."""
        self.index = destructive_events.index_of(event)
        """The number of the index of an FT.DROPINDEX DD, or 0 while it is unknown."""
        self._end_ms = NEVER
        self._outcomes = {
            name: outcome.committed
            for machine in image.machines.values()
            for name, outcome in machine.context.txns.outcomes.items()
            if outcome.committed
        }
        """The known outcomes. A group may forget one while another group's log ends before it."""

    def end_at_markers(self) -> None:
        """Apply no more than the markers need, because the backup lacks the event's own entry."""
        self._end_ms = -1
        self.running = {number: queue for number, queue in self.running.items() if number in self._markers}

    def feed(self, pieces: Iterable[AnyPiece], pack: int = NEVER) -> None:
        """Queue the log entries in the segment with the number `pack`."""
        for piece in pieces:
            group = piece.group
            if (
                isinstance(piece, Entries)
                and group in self.running
                and pack >= self._replaying.bases[group].first
            ):
                self.running[group].extend(piece.entries or [_GAP])

    def advance(self) -> None:
        """Apply the queued entries that precede the event. Call it at each recovery point, since all logs
        have come equally far there. Raises `BackupError`.
        """
        waiting: set[int] = set()
        while heads := [
            (not self._is_before_marker(number), queue.first.stamp_ms, number)
            for number, queue in self.running.items()
            if queue and number not in waiting
        ]:
            is_optional, stamp_ms, number = min(heads)
            # A frozen group takes no writes until all are frozen, so the freezes are one instant already.
            freezes = number in self.affected and self._event.command.endswith(("SWAPDB", "DELETE"))
            if is_optional and stamp_ms > self._end_ms and not (freezes and self._event.is_done):
                self._stop(number)
            elif not self._step(number, ()):
                waiting.add(number)

    def has_passed_command(self) -> bool:
        """Return whether the logs have passed the command's reply. One without effect ends no log."""
        stored = destructive_events.find(self._latest_catalogue(), self._event.token)
        is_done = stored is not None and stored.is_done
        return is_done and not any(map(self._is_before_marker, self.running))

    def resolve_transactions(self) -> None:
        """Decide the transactions that are in doubt where the logs end. The command's own is aborted."""
        for machine in self._machines.values():  # A snapshot's commits have not passed `_collect_votes`.
            for name, outcome in machine.context.txns.outcomes.items():
                for voter in self._machines.keys() & outcome.participants if outcome.committed else ():
                    txns = self._machines[voter].context.txns
                    if name not in txns.votes and not txns.rejects(name):
                        self.left_behind.add(voter)
        own = [name for number in self.affected for name in self._prepared_flushes(number, after_marker=True)]
        self._replaying.image.resolve_transactions(self._outcomes | dict.fromkeys(own, False))

    def _latest_catalogue(self) -> Catalogue:
        return CatalogueDecoder().read(self._machines[0].catalogue[1])[0]

    def _is_before_marker(self, number: int) -> bool:
        return self._machines[number].applied < self._markers.get(number, 0) if number else not self.catalogue

    def _prepared_flushes(self, number: int, *, after_marker: bool) -> list[TxnId]:
        votes = self._machines[number].context.txns.votes if number in self._machines else {}
        return [
            name
            for name, vote in votes.items()
            if (vote.tried_index > self._markers.get(number, 0)) == after_marker and _has_flush(vote.effects)
        ]

    def _stop(self, number: int, effect_ms: int = NEVER) -> None:
        del self.running[number]
        self.reached.add(number)
        self._end_ms = min(self._end_ms, effect_ms)

    def _step(self, number: int, dependents: tuple[int, ...]) -> bool:
        """Apply a group's next entry, or end its log. Return False if neither is possible now."""
        if not (queue := self.running.get(number)) or number in dependents:
            return False
        machine, entry = self._machines[number], queue.first
        if entry.logged.index <= machine.applied:
            queue.popleft()
        elif entry.logged.index > machine.applied + 1:
            del self.running[number]
        elif (voter := self._collect_votes(entry, (*dependents, number))) is None:
            self._apply(machine, queue.popleft())
        elif voter in self.running:
            return False
        elif voter in self.reached:
            self._stop(number)
        else:  # The gap in the voter's log ends this one too, perhaps long before the event.
            del self.running[number]
        return True

    def _collect_votes(self, entry: _Entry, dependents: tuple[int, ...]) -> int | None:
        """Advance other logs past their votes for an entry's commits. Return a group that cannot follow."""
        for name, participants in entry.commits.items():
            for voter in (each for each in participants if each in self._machines):
                txns = self._machines[voter].context.txns
                while name not in txns.votes and not txns.rejects(name):
                    if not self._step(voter, dependents):
                        if voter in self.affected:
                            return voter
                        self.left_behind.add(voter)
                        break
        return None

    def _apply(self, machine: StateMachine, entry: _Entry) -> None:
        number, frozen_version = machine.group, machine.frozen_version
        may_have_effect = number in self.affected and (
            not self._is_before_marker(number)
            if number in self._markers
            else entry.stamp_ms > self._event.at_ms
        )
        if self._commits_own_flush(entry) or (may_have_effect and self._deletes_documents(entry)):
            self._stop(number, entry.stamp_ms)
            return
        moves = self.catalogue.migrations.values() if self.catalogue and entry.deletes_moved_keys else ()
        if any(number in each.sources for each in moves):  # The event's catalogue looks for the keys here.
            del self.running[number]
            return
        self._outcomes |= dict.fromkeys(entry.commits, True)
        context, flush_all = machine.context, machine.context.flush_all
        if may_have_effect and not self._prepared_flushes(number, after_marker=False):
            context.flush_all, context.before_transaction = _stop_at_flush, _stop_at_flushing_transaction
        try:
            self._replaying.apply_entry(machine, entry.logged)
        except _FlushReached:
            self._stop(number, entry.stamp_ms)
            return
        finally:
            context.flush_all, context.before_transaction = flush_all, None
        if not number and not self.catalogue and self._event.token.encode() in machine.catalogue[1]:
            self._on_recorded(entry)
        elif machine.frozen_version != frozen_version:
            if may_have_effect:
                self._reject_overtaking_swap(number)
                self._stop(number, entry.stamp_ms)
            elif self.catalogue and machine.frozen_version > self.catalogue.version:
                self._stop(number)  # Its keys may move to groups that the image's catalogue lacks.

    def _commits_own_flush(self, entry: _Entry) -> bool:
        return any(
            name in self._prepared_flushes(voter, after_marker=True)
            for name, participants in entry.commits.items()
            for voter in self.affected.intersection(participants)
        )

    def _deletes_documents(self, entry: _Entry) -> bool:
        if self._event.command == DROP_WITH_DOCUMENTS and entry.emptied_indexes:
            self.index = self.index or entry.emptied_indexes[0]
        return self.index in entry.emptied_indexes

    def _on_recorded(self, entry: _Entry) -> None:
        self.catalogue, event = self._latest_catalogue(), self._event
        # The backup may have no entry that shows where these commands take effect.
        needs_index = event.command == DROP_WITH_DOCUMENTS and not self.index
        if event.command.startswith("KEYSPACE") or not (event.is_done or needs_index):
            self._end_ms = min(self._end_ms, max(entry.stamp_ms - 1, event.at_ms))

    def _reject_overtaking_swap(self, frozen: int) -> None:
        swap, event = self._latest_catalogue().swap, self._event
        is_by_number = event.command in ("FLUSHDB", DROP_WITH_DOCUMENTS)
        if is_by_number and self._end_ms == NEVER and swap is not None and frozen in swap.groups:
            raise OvertakenError(
                f"SWAPDB {swap.first} {swap.second} overtook event {event.number}, which may have deleted "
                "the keys of either database; nothing was changed; undo the SWAPDB instead"
            )
