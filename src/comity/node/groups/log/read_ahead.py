"""Fetches the records of committed entries before they are applied, which cannot be interrupted."""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.turn import ReadTask
from comity.replica import Committed
from comity.replica.logged import COMMAND
from comity.replica.logged.core import LARGE_ENTRY_BYTES
from comity.store.machine.footprint import Footprint
from comity.store.machine.rehearsal import LongRehearsal, missing_for_long_run, missing_rows
from comity.units import MILLISECOND_NS

MAX_ROUNDS = 10
"""Work that still lacks records after this many fetches continues on a thread, instead of starting again."""
MAX_ENTRIES = 64
MAX_KEYS = 2048
"""While an entry waits, those behind it are prepared too, up to these limits."""
LONG_WAIT_NS = 500 * MILLISECOND_NS
"""A preparation that advances for longer than this postpones the deadlines of all requests to its group."""
CHECK_INTERVAL_NS = 100 * MILLISECOND_NS
"""While the disk is fast, one entry is prepared in each such interval, in case it has become slow."""
MAX_CHECKED_COMMANDS = 4
"""That entry is rehearsed only if it has at most this many commands."""


class Preparation:
    """Brings the records of some commands into memory, and keeps them there until `release`."""

    def __init__(self, replica: LogReplicaBase, footprint: Footprint, on_fetched: Callable[[], None]) -> None:
        """`on_fetched` is called whenever `advance` can get further."""
        self._replica, self.footprint, self._on_fetched = replica, footprint, on_fetched
        self._fetch = replica.context.disk_reads.fetch(replica.machine.context)
        self._is_waiting = self._is_rehearsed = False
        self._began_ns = replica.context.now_ns
        self.is_early = footprint.index > replica.machine.applied + 1
        """Whether other entries come first, which may change what the commands need."""

    def revise(self, footprint: Footprint) -> None:
        """Start again on a later state, keeping what has been fetched."""
        self.footprint, self._is_rehearsed, self._fetch.rounds, self.is_early = footprint, False, 0, False

    def advance(self) -> bool:
        """Return True if the commands can run now. Otherwise fetch what they lack."""
        if self._is_waiting:
            return False
        context, state = self._replica.context, self._replica.machine.context
        fetch = self._fetch = context.disk_reads.fetch(state, self._fetch)
        missing: list[bytes] | None = state.missing_records(self.footprint.keys)
        is_short = state.highest_evicted_hash and len(self.footprint.commands) <= MAX_CHECKED_COMMANDS
        if not (missing or self._is_rehearsed) and (context.has_slow_disk or is_short):
            missing = missing_rows(state, self.footprint) if fetch.rounds < MAX_ROUNDS else None
            if missing is None and context.has_slow_disk and not self.is_early:
                missing = missing_for_long_run(state, self.footprint) or None
            self._is_rehearsed = not missing
        if self.is_early:  # It leaves long rehearsals for later, and shared records to the other entries.
            missing = [key for key in missing or () if key not in state.rows.reader.reading]
        if missing is None and context.has_slow_disk:
            rehearsal = LongRehearsal(state, self.footprint, lambda: fetch.hold.is_released)
            context.timeout_extension.begin_wait(rehearsal)
            context.offload(ReadTask(rehearsal.run), partial(self._on_rehearsed, rehearsal))
        elif missing:
            fetch.start(missing, self._resume)
        else:
            return True
        self._is_waiting, fetch.on_progress = True, self._on_progress
        return False

    def _on_progress(self) -> None:
        replica = self._replica
        if replica.context.now_ns - self._began_ns >= LONG_WAIT_NS:
            replica.deadlines.on_progress(min(self._began_ns, replica.oldest_ns()))

    def _on_rehearsed(self, rehearsal: LongRehearsal) -> None:
        self._replica.context.timeout_extension.end_wait(rehearsal)
        missing = rehearsal.close()
        if not self._fetch.hold.is_released:
            self._fetch.start(missing, self._resume)

    def _resume(self) -> None:
        self._is_waiting = False
        self._on_fetched()

    def release(self) -> None:
        """Free the records, and stop fetching."""
        self._fetch.release()


class ReadAhead:
    """The preparations for the next entries of one replica."""

    def __init__(self, replica: LogReplicaBase, footprint_of: Callable[[Committed], Footprint]) -> None:
        self._replica, self._context, self._footprint_of = replica, replica.context, footprint_of
        self._preparations: dict[int, Preparation] = {}
        self._next_check_ns = 0

    def poll_needed(self) -> bool:
        """Return whether entries must pass `is_ready` in this turn."""
        now_ns = self._context.now_ns
        if self._preparations or self._context.has_slow_disk:
            return True
        if now_ns < self._next_check_ns:
            return False
        self._next_check_ns = now_ns + CHECK_INTERVAL_NS
        return bool(self._replica.machine.context.highest_evicted_hash)  # Otherwise the check reads nothing.

    def is_ready(self, entries: deque[Committed]) -> bool:
        """Return whether the first entry can be applied now. If not, the group gets a turn once it may."""
        first, preparations = entries[0], self._preparations
        if first.kind != COMMAND:
            return True
        if len(first.payload) > LARGE_ENTRY_BYTES and not (preparations or self._context.has_slow_disk):
            return True  # Checking the disk's speed is not worth further copies of a large entry.
        preparation = preparations.get(first.index) or self._prepare(first)
        if preparation.is_early:
            preparation.revise(self._footprint_of(first))
        if preparation.advance():
            if not self._replica.machine.indexes_lag:  # The entry is decoded again and applied at once.
                preparation.footprint = Footprint()
            return True
        keys = 0
        for entry in islice(entries, 1, MAX_ENTRIES):
            if entry.kind == COMMAND:
                if entry.index not in preparations:
                    self._prepare(entry).advance()
                keys += len(preparations[entry.index].footprint.keys)
                if keys >= MAX_KEYS:
                    break
        return False

    def _prepare(self, entry: Committed) -> Preparation:
        resume = partial(self._on_fetched, entry.index)
        self._preparations[entry.index] = Preparation(self._replica, self._footprint_of(entry), resume)
        return self._preparations[entry.index]

    def _on_fetched(self, index: int) -> None:
        replica = self._replica
        if index <= replica.machine.applied + 1:
            self._context.dirty_groups[replica.key] = None
        elif not replica.installing_snapshot:
            self._preparations[index].advance()

    def on_applied(self, index: int) -> None:
        """Free the records of an entry."""
        if preparation := self._preparations.pop(index, None):
            preparation.release()

    def clear(self) -> None:
        """Drop all preparations, because their entries may never be applied."""
        while self._preparations:
            self._preparations.popitem()[1].release()
            self._context.wake(self._replica.key)
