"""Keys fetched from several groups to one node, to run a cross-shard command on them speculatively.

A key of a local replica can be borrowed instead, at the moment that a command needs it. It shares memory with
the replica, so it is valid for one uninterrupted run only.
"""

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import merge
from typing import NamedTuple

import msgspec

from comity.formats.versions import SUPPORTED
from comity.store.command import Command
from comity.store.commands.excerpts import LONG_AGO_MS, Fetched, roots_of
from comity.store.commands.migration import copy_commands
from comity.store.commands.patches import PatchSender, is_large
from comity.store.commands.transfers import MOVE_FROM, create_briefly, with_event
from comity.store.engines.layout import ABSENT, EXPIRES_MS, HASH_BYTES, VALUE, Cell
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.limits import ReplicatedLimits
from comity.store.old_formats import WITH_ENTRY_FORMATS
from comity.store.scripts.effects import Read
from comity.store.scripts.listings import ListedKeys, Listing
from comity.store.scripts.overlay import Overlay
from comity.store.scripts.partial_rows import PartialRows
from comity.store.sessions.client_sessions import SessionTable
from comity.store.sessions.expired_sessions import ExpiredSessions
from comity.store.state.context import CommandContext
from comity.store.state.name_filter import NameFilter
from comity.store.state.write_back_cache import PlaceTest
from comity.store.values.field_ttl import next_expiry_ms
from comity.store.values.rows import LAST_ROW, ROW_BITS, ignore_progress
from comity.store.values.value import KINDS, Value, new_value

_decode = msgspec.msgpack.Decoder(list[Fetched]).decode

EXCERPTS_BEFORE_WHOLE_FETCH = 2
"""After this many excerpts of one value, the whole value is fetched if it is small enough."""
CHEAP_FETCH_BYTES = 256 << 10
"""The size that is small enough then. Each further excerpt multiplies it by four."""
MAX_EXCERPTS = 64
"""After this many excerpts of one value, all its rows are requested, which fails if it is too large."""

_CACHE_BYTES = 1 << 20
_OUTDATED_VERSION = 1 << 62
"""A version that no key has, so that a run which has read it fails validation."""


class _PartialValue(NamedTuple):
    """What is known of a large collection of which only some B-tree nodes (rows) were fetched: its local ID,
    its full size in bytes, and the number of fetches so far.
    """

    number: int
    weight: int
    rounds: int


@dataclass(slots=True)
class _Times:
    """The times at which exactly that fetched data has expired which had expired in its own group."""

    earliest_ms: int = 0
    latest_ms: int = sys.maxsize


class FetchedKeys(CommandContext):
    """A command context with the keys fetched so far from other shards. It records each access to a key that
    has not been fetched, so that the command can be retried with it.
    """

    __slots__ = (
        "_shown",
        "borrowed",
        "excerpts",
        "lender_of",
        "listings",
        "missing_keys",
        "missing_listings",
        "partial_rows",
        "times",
        "versions",
    )

    has_all_keys = False

    def __init__(self, now_ms: int, draw: int, cluster_format: int = SUPPORTED.newest) -> None:
        limits, engine = ReplicatedLimits(), MemoryEngine()
        super().__init__(
            engine, b"", _CACHE_BYTES, SessionTable(limits, ExpiredSessions(engine, b"", limits))
        )
        self.format = max(cluster_format, WITH_ENTRY_FORMATS)
        self.now_ms = now_ms
        self.index = draw
        """Stands in for the log index, so that random choices differ between runs."""
        self.versions: dict[bytes, tuple[int, int]] = {}
        """For each fetched key, the (version, last deletion) that it had in its own group."""
        self.missing_keys: dict[bytes, None] = {}
        """The keys that were accessed but have not been fetched, as an ordered set."""
        self.listings: dict[Listing, dict[int, ListedKeys]] = {}
        """The results of the fetched listings, by group number."""
        self.missing_listings: dict[Listing, list[bytes]] = {}
        """The listings that were needed but have not been fetched, each with a command that needs it."""
        self._shown: tuple[Cell, Sequence[list[bytes]]] = ABSENT, ()
        self.rows = self.partial_rows = PartialRows(_CACHE_BYTES)
        self.rows.set_inline_limit(limits.node_entries)
        self.excerpts: dict[bytes, _PartialValue] = {}
        """The keys with large collections of which only some B-tree nodes have been fetched."""
        self.lender_of: Callable[[bytes], CommandContext | None] | None = None
        """Returns the state of the local replica from which a key may be borrowed, if there is one."""
        self.borrowed: list[bytes] = []
        self.times = _Times()

    def _borrow(self, key: bytes) -> None:
        """Take a key from a local replica if possible. One whose expiry is in doubt is left to `add`."""
        rows = self.partial_rows
        if self.lender_of is None or (lender := self.lender_of(key)) is None:
            return
        if (cell := lender.cell(key)) is not None:
            value, _, expires_ms = cell
            has_field_ttls = isinstance(value, Value) and value.kind.has_field_ttls and value.metadata
            if has_field_ttls or 0 < expires_ms <= self.now_ms:
                return
            rows.borrowable_bytes -= len(value)
            if rows.borrowable_bytes <= 0:
                return
            if isinstance(value, Value) and value.rows.collection_id:
                original, value = value, rows.add_excerpt(roots_of(value, expires_ms))
                rows.lenders[value.rows.collection_id] = original.rows
                if is_large(original):
                    self.excerpts[key] = _PartialValue(value.rows.collection_id, value.weight, 0)
            self.dirty[key] = value, self.index, expires_ms
        self.versions[key] = lender.version(key)
        self.borrowed.append(key)

    def return_borrowed(self, max_bytes: int) -> None:
        """Forget the borrowed keys, and let the next run borrow `max_bytes`."""
        for key in self.borrowed:
            del self.versions[key]
            self.dirty.pop(key, None)
            self.excerpts.pop(key, None)
        rows = self.partial_rows
        for number in rows.lenders:
            rows.drop_value(number)
        self.borrowed, rows.lenders, rows.borrowable_bytes = [], {}, max_bytes

    def add(self, keys: Sequence[bytes], answer: bytes | memoryview) -> None:
        """Store the keys and values in a reply to COMITY.SEE or COMITY.FETCH, replacing earlier excerpts of
        them.

        The groups decide what has expired. So the time goes back if a key or field that they have returned
        would have expired at it, and forward if an expired field of an excerpt would not. If no time suits
        all groups, the run cannot commit.
        """
        now_ms, self.now_ms, times = self.now_ms, 0, self.times
        for key, fetched in zip(keys, _decode(answer), strict=True):
            self.versions[key] = (fetched.version, fetched.deleted)
            self.missing_keys.pop(key, None)
            earlier = self.excerpts.pop(key, None)
            if earlier is not None:
                self.delete(key)
                self.partial_rows.drop_value(earlier.number)
            if fetched.excerpt is not None:
                value = self.partial_rows.add_excerpt(fetched.excerpt)
                rounds = 1 if earlier is None else earlier.rounds + 1
                self.excerpts[key] = _PartialValue(value.rows.collection_id, value.weight, rounds)
                self.put(key, value, fetched.excerpt.expires_ms)
            for args in fetched.commands:
                self.reply_budget = 1
                execute(self, args)
            if (cell := self.cell(key)) is not None:
                value, _, expires_ms = cell
                field_ms = value.metadata if isinstance(value, Value) and value.kind.has_field_ttls else 0
                if field_ms == LONG_AGO_MS and fetched.excerpt is None:
                    field_ms = next_expiry_ms(value, LONG_AGO_MS)
                if fetched.excerpt is not None and fetched.excerpt.field_times_ms:
                    expired_ms, field_ms = fetched.excerpt.field_times_ms
                    times.earliest_ms = max(times.earliest_ms, expired_ms)
                times.latest_ms = min([times.latest_ms, *(ms - 1 for ms in (expires_ms, field_ms) if ms)])
        self.now_ms = min(max(now_ms, times.earliest_ms), times.latest_ms)

    def keys_to_fetch(self) -> list[bytes]:
        """Return the keys that were accessed but not fetched, or whose fetched excerpt lacked a needed B-tree
        node.
        """
        numbers = {row >> ROW_BITS for row in self.partial_rows.missing_rows}
        lacking = [
            key
            for key, (value, _, _) in (self.dirty.items() if numbers else ())
            if isinstance(value, Value) and value.rows.collection_id in numbers
        ]
        return [*self.missing_keys, *lacking]

    def wanted_rows(self, key: bytes, max_bytes: int) -> list[int] | None:
        """Return the B-tree nodes (rows) to fetch of a key's collection, or None for all of them.

        The rows that are here already are fetched again, so that all rows are from one version.
        """
        held = self.excerpts.get(key)
        if held is None:
            return []
        further = held.rounds - EXCERPTS_BEFORE_WHOLE_FETCH
        is_cheap = further >= 0 and held.weight <= CHEAP_FETCH_BYTES << 2 * further
        if held.rounds >= MAX_EXCERPTS or (is_cheap and 2 * held.weight < max_bytes):
            return None
        rows = [*self.partial_rows.dirty, *sorted(self.partial_rows.missing_rows)]
        return [row & LAST_ROW for row in rows if row >> ROW_BITS == held.number]

    def version(self, key: bytes) -> tuple[int, int]:
        """Return the (version, last deletion) that the key had in its own group."""
        if key not in self.versions:
            self._borrow(key)
        if self.times.earliest_ms > self.times.latest_ms:
            return _OUTDATED_VERSION, 0
        return self.versions.get(key, (0, 0))

    def load(self, key: bytes) -> Cell:
        """Treat the key as absent, and record it as missing if it has not been fetched."""
        if key not in self.versions:
            self.missing_keys[key] = None
        return ABSENT

    def show(self, listing: Listing, results: Sequence[ListedKeys]) -> None:
        """Make `walk` yield the results of a listing. Their values are placeholders of the listed type."""
        kind = next((kind for kind in KINDS.values() if kind.name == listing.type_name), None)
        cell = b"" if kind is None else new_value(kind, self.rows), 0, 0
        self._shown = cell, [result.places for result in results]

    def walk_selected(self, start: int, end: int, names: NameFilter) -> Iterator[tuple[bytes, Cell]]:
        return names.select_from(self.walk(start), end)

    def walk(self, position: int = 0, is_wanted: PlaceTest | None = None) -> Iterator[tuple[bytes, Cell]]:
        """Yield the keys that were last passed to `show`."""
        (cell, lists), start = self._shown, position.to_bytes(HASH_BYTES, "big")
        rests = [map(places.__getitem__, range(bisect_left(places, start), len(places))) for places in lists]
        return ((place, cell) for place in merge(*rests))


Outcome = list[tuple[bytes, Read, list[list[bytes]]]]
"""For each key that was read: the key, its version, and the commands that give it its new content."""


class FetchedDatabases(dict[int, FetchedKeys]):
    """The keys that one request has fetched, by database. A database is added when it is first used."""

    def __init__(self, now_ms: int, draw: int, cluster_format: int, encodings: Mapping[str, int]) -> None:
        self.now_ms = now_ms
        self.format, self.encoding_limits = cluster_format, encodings
        self.on_progress: Callable[[int], None] = ignore_progress
        """Called during long commands; see `Rows.on_progress`."""
        self.lender_of: Callable[[int, bytes], CommandContext | None] | None = None
        """`FetchedKeys.lender_of` for any database. None unless the run is optimistic."""
        self.max_borrowed_bytes = 0
        self._times = _Times()
        self._draw = draw
        """The seed for the random choices of commands, see `FetchedKeys.index`."""

    def __missing__(self, database: int) -> FetchedKeys:
        fetched = self[database] = FetchedKeys(self.now_ms, self._draw, self.format)
        fetched.encoding_limits, fetched.rows.on_progress = self.encoding_limits, self.on_progress
        fetched.times = self._times
        if self.lender_of is not None:
            fetched.lender_of = partial(self.lender_of, database)
            fetched.return_borrowed(self.max_borrowed_bytes)
        return fetched

    def return_borrowed(self) -> None:
        """Forget the borrowed keys, before their replicas change."""
        for fetched in self.values():
            fetched.return_borrowed(self.max_borrowed_bytes)

    @property
    def has_borrowed_too_much(self) -> bool:
        """Whether the last run is invalid, because it may have missed parts of borrowed values."""
        return bool(self.lender_of) and any(each.partial_rows.borrowable_bytes <= 0 for each in self.values())

    def add(self, database: int, keys: Sequence[bytes], answer: bytes | memoryview) -> None:
        """Call a database's `FetchedKeys.add`, and give all databases the resulting time."""
        self[database].add(keys, answer)
        self.now_ms = self[database].now_ms
        for fetched in self.values():
            fetched.now_ms = self.now_ms

    def keys_to_fetch(self) -> list[tuple[int, bytes]]:
        """Return the (database, key) pairs that must be fetched before the request can run."""
        return [(database, key) for database, fetched in self.items() for key in fetched.keys_to_fetch()]

    @property
    def is_incomplete(self) -> bool:
        """Whether the last run needed keys or listings that have not been fetched."""
        return any(
            each.missing_keys
            or each.missing_listings
            or (each.partial_rows.missing_rows and each.keys_to_fetch())
            for each in self.values()
        )


class _RecordingOverlay(Overlay):
    """An overlay that records the edits to each large collection, from the time that it is first read."""

    __slots__ = ("_excerpts", "senders")

    def __init__(self, fetched: FetchedKeys) -> None:
        super().__init__(fetched)
        self._excerpts = fetched.excerpts
        self.senders: dict[bytes, PatchSender] = {}

    def _read_through(self, key: bytes) -> Cell:
        cell = super()._read_through(key)
        if key in self._excerpts and key not in self.senders and cell[VALUE] is not None:
            self.senders[key] = PatchSender(cell[VALUE], copied=True)
        return cell

    def store(self, key: bytes, cell: Cell) -> Cell:
        old = super().store(key, cell)
        if self.changes.enabled:
            self.changes.touch(key, old, cell)
        return old

    def _execute_and_record(self, args: list[bytes], command: Command) -> bytes:
        reply = super()._execute_and_record(args, command)
        self.changes.end_command(args)
        return reply


class OutcomeRecorder:
    """An overlay above the fetched keys of one database, and the means to turn its changes into commands."""

    def __init__(self, fetched: FetchedKeys) -> None:
        self.overlay = _RecordingOverlay(fetched)
        self._transfers: dict[bytes, tuple[bytes, Cell | None]] = {}
        """For each key that MOVE or COPY wrote, its notification event and the record written."""

    def record_transfer(self, key: bytes, event: bytes) -> None:
        """Make `event` the keyspace notification for the key's change, unless a later command replaces or
        deletes its value.
        """
        self._transfers[key] = event, self.overlay.dirty.get(key)
        self.resume_events(with_event([[b"DEL" if event == MOVE_FROM else b"SET", key, b""]], event)[0])

    def pause_events(self) -> None:
        """Report no events for the commands that execute a part of another."""
        if self.overlay.changes.enabled:
            self.overlay.changes.hold()

    def resume_events(self, args: list[bytes] | None = None) -> None:
        """Report the writes since `pause_events` as those of `args`, or not at all."""
        changes = self.overlay.changes
        changes.is_held = False
        if args is None:
            changes.current_command_changes.clear()
        else:
            changes.end_command(args)

    def outcome(self) -> Outcome:
        """Return what the commands have read and written. It is valid only if no keys are missing."""
        overlay, senders = self.overlay, self.overlay.senders
        overlay.effects = []  # The outcome replaces them, and may be as large.
        outcome: Outcome = []
        for key, read in overlay.reads.items():
            cell = overlay.dirty.get(key)
            if cell is None:
                commands = []
            elif cell[VALUE] is None or 0 < cell[EXPIRES_MS] <= overlay.now_ms:
                # A key that was created and deleted again has changed for those who watch it.
                commands = [] if read[1] else [create_briefly(key, overlay.format)]
                commands += copy_commands(key, None)
            elif key in senders and senders[key].is_tracking(cell[VALUE]):
                commands = senders[key].commands(key, cell[VALUE], cell[EXPIRES_MS])
            else:
                commands = copy_commands(key, cell, keeps_pages=True)
            event, transferred = self._transfers.get(key, (b"", None))
            if cell is not None and cell is transferred:
                commands = with_event(commands, event)
            outcome.append((key, read, commands))
        return outcome
