"""Speculative execution on a copy-on-write overlay, which leaves the underlying state unchanged.

The overlay records the version of each key read, and the write commands executed. Nondeterministic writes
(SPOP, or XADD with a generated ID) are recorded in a deterministic form.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from operator import itemgetter
from typing import NamedTuple, cast

import msgspec

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.command import Command
from comity.store.command_table import INTERNAL, TABLE, arity_fits, find, keys_of
from comity.store.compat.cursors import scan_order
from comity.store.engines.layout import ABSENT, EXPIRES_MS, VALUE, VERSION, Cell
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import CommandError, LimitError, Uncached
from comity.store.execution import execute_guarded, execute_nested
from comity.store.limits import MIN_COUNTED_REPLY_BYTES
from comity.store.old_formats import (
    WITH_KEY_SET_STAMPS,
    WITH_LARGE_REQUESTS,
    WITH_LONG_SCRIPTS,
    WITH_SCRIPT_CLOCKS,
    WITH_VALIDATED_LISTINGS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.script_forms import Draft
from comity.store.scripts.effects import ANY_DELETION, Read, are_current, ignoring_deletions
from comity.store.scripts.hard_limits import HardLimits
from comity.store.scripts.listing_loops import ListingLoop, Page
from comity.store.scripts.listings import as_read, digest_of, listing_of
from comity.store.scripts.variables import Undo
from comity.store.search.replica import indexing_visits
from comity.store.state.context import CommandContext, KeySet
from comity.store.state.name_filter import NameFilter
from comity.store.state.write_back_cache import PlaceTest
from comity.store.values.node import Node
from comity.store.values.rows import STEPS_PER_REPORT, Rows

FIRST_OVERLAY_VALUE_ID = 1 << 60
"""The first ID for collections created in an overlay, higher than any in the underlying state."""
EPOCH = -2
"""A flush epoch that no B-tree node of the underlying state has, so that each node is copied before it is
changed.
"""


STALE = b"-TRYAGAIN a key that the script had read has changed\r\n"
"""The `Overlay.abort_reason` of a run that has to be repeated."""
OUTGROWN = b"-TRYAGAIN the script is too long to run without interruption\r\n"
"""The `Overlay.abort_reason` of a run that has to be repeated as a long script."""
LACKS_DATA = b"-TRYAGAIN the function needs data that has not been fetched\r\n"
"""The `Overlay.abort_reason` of a run that was stopped before a function could see a placeholder."""
STOPS_BEFORE_SCOUTING = 2
"""After this many such runs, a request also makes runs that find many keys; see `Overlay.is_scouting`."""


MAX_READS_CHECKED_BY_LISTING = 1000
"""A listing needs none of the earlier reads. If they are more than this, only the commit checks them."""

_FORBIDDEN_FLAGS = frozenset({"connection", "noscript", "internal"})
"""The flags of commands that scripts may not call."""
_CROSSSLOT_ERROR = (
    b"-CROSSSLOT a command on all keys cannot be combined with keys of other keyspaces or shards: "
    b"send it separately\r\n"
)
NOT_ALLOWED_IN_SCRIPT = b"-ERR This Redis command is not allowed from script\r\n"


def _outgrow() -> bytes:
    return OUTGROWN


class _OverlayRows(Rows):
    """A copy-on-write layer over the B-tree nodes (rows) of the underlying state's collections."""

    __slots__ = ("underlying",)

    def __init__(self, below: Rows) -> None:
        super().__init__(MemoryEngine(), b"", below.cache_bytes)
        self.last_collection_id, self.epoch = FIRST_OVERLAY_VALUE_ID, EPOCH
        self.cover(below)

    def cover(self, below: Rows) -> None:
        """Read through to `below` from now on."""
        self.underlying, self.on_progress, self.steps_left = below, below.on_progress, STEPS_PER_REPORT
        self.cache_bytes, self.format = below.cache_bytes, FIRST
        if self.max_inline_entries != below.max_inline_entries:
            self.set_inline_limit(below.max_inline_entries)

    def load(self, number: int) -> Node:
        return self.dirty.get(number) or self.underlying.load(number)

    @contextmanager
    def keeping_loaded_rows(self, count: int) -> Iterator[None]:
        with self.underlying.keeping_loaded_rows(count):
            yield

    def load_for_update(self, number: int) -> Node:
        node = self.dirty.get(number)
        if node is None:
            node = self.dirty[number] = self.underlying.load(number).copy(EPOCH)
        return node


class Overlay(CommandContext):
    """A copy-on-write command context. If log entries are applied to the underlying state while it is in use,
    `expect_changes` must be called before the next command.

    `reads` holds the version of each key that was read from the underlying state, and `effects` the write
    commands executed.
    """

    __slots__ = (
        "_loop",
        "abort_reason",
        "all_keys_deleted",
        "audit_records",
        "drafts",
        "effects",
        "end_slice",
        "hard_limits",
        "has_publications",
        "initial_key_count",
        "inspected_keys",
        "is_caught_up",
        "is_scouting",
        "listing_count",
        "listings",
        "needs_memory",
        "reads",
        "revalidates",
        "script_flushed_all",
        "script_flushes",
        "skips_uncached",
        "stamps_listings",
        "touched_keys",
        "underlying",
        "undos",
        "written_bytes",
    )

    def __init__(self, below: CommandContext) -> None:
        super().__init__(MemoryEngine(), b"", below.cache_bytes, below.clients)
        self.rows = _OverlayRows(below.rows)
        self.inspected_keys: set[bytes] = set()
        """The keys that are left out of `touched_keys` until the request ends; see `txn.lua.usage`."""
        self.is_scouting = False
        """Whether the run only finds out what to fetch. Like scripts, its functions then continue with
        placeholders, but in copies of their libraries.
        """
        self.audit_records: list[str] = []
        """Receives the audited commands of the current request's scripts."""
        self.undos: list[Undo] = []
        """Receives what takes back the changes of the current request to the variables of libraries."""
        self._begin_run(below)

    @property
    def has_log(self) -> bool:
        return self.underlying.has_log

    def renewed(self, below: CommandContext) -> Overlay:
        """End the use of this overlay, and return an empty one above `below`. Building one costs as much as a
        short script, so this one serves again unless a command handler has written to it.
        """
        rows = cast("_OverlayRows", self.rows)
        has_rows = rows.dirty or rows.last_collection_id != FIRST_OVERLAY_VALUE_ID
        has_writes = self.dirty or has_rows or self.all_keys_deleted or self.deletions.is_changed
        if has_writes or self.cold or self.abort_reason:
            return Overlay(below)
        rows.cover(below.rows)
        self.clients, self.limits = below.clients, below.clients.limits
        self.hot, self.hot_bytes, self.has_local_reply = {}, 0, False
        self.cache_bytes, self.reply_budget = below.cache_bytes, self.limits.answer_bytes
        self.set_protocol(2)
        self._begin_run(below)
        return self

    def _begin_run(self, below: CommandContext) -> None:
        self.underlying = below
        self.stamps_listings = False
        """Whether `listings` carry the stamp of the underlying keys."""
        self.end_slice: Callable[[], bytes] = _outgrow
        """Suspends a long run until its next slice. It returns the error that aborts the run, or b""."""
        self.now_ms = below.now_ms
        self.index = below.index + 1
        self.format, self.encoding_limits = below.format, below.encoding_limits
        self.has_fixed_format, self.logged_max_elements = below.has_fixed_format, below.logged_max_elements
        self.keys = self.initial_key_count = below.keys
        """The number of keys."""
        self.execute = execute_nested
        self.all_keys_deleted = False
        """Whether a command has flushed the overlay, which hides all underlying keys."""
        self.script_flushed_all = False
        """Whether a script has called FLUSHALL, which depends on the current list of databases."""
        self.script_flushes: tuple[tuple[str, int, str], ...] = ()
        """The flushes of the current request's scripts, if the node records them."""
        self.is_caught_up = False
        """Whether the node has caught up with the metadata group since the current request arrived."""
        self.reads: dict[bytes, Read] = {}
        self.listings: dict[Read, None] | None = None
        """The reads that validate the listings so far, as an ordered set. None if they are not recorded."""
        self._loop: ListingLoop | None = None
        self.listing_count = 0
        """The number of commands so far that have listed or counted keys."""
        self.effects: list[list[bytes]] = []
        self.has_publications = False
        """Whether any of the `effects` so far has been a command such as PUBLISH."""
        self.needs_memory = False
        """Whether `maxmemory` applies to the commit of a cross-shard request; see `txn.lua.memory`."""
        self.drafts: dict[bytes, Draft] = {}
        """The keys that script forms are using. A command handler must not access one before `settle`."""
        self.touched_keys: set[bytes] = set()
        """The keys that commands have accessed since the caller last cleared this set."""
        self.written_bytes = 0
        """The total bytes of the write commands."""
        self.hard_limits = HardLimits()
        """What the current request has used of the limits on one transaction or script."""
        self.abort_reason = b""
        """Empty while the overlay is usable. Otherwise the error reply that says why the run was aborted,
        such as `STALE`; the overlay may then hold partial writes.
        """
        self.skips_uncached = False
        """Whether a key on a slow disk counts as missing, so that one run finds many. The caller must then
        discard a run that has missed any; see `RecordReader.attempt`.
        """
        self.revalidates = False
        """Whether `expect_changes` has been called."""
        self.reset_work_counters()

    def begin_request(self) -> None:
        """Prepare for another request, which sees the writes of the earlier ones but has its own limits."""
        self.touched_keys.clear()
        self._loop = None
        self.effects, self.written_bytes, self.script_flushed_all, self.script_flushes = [], 0, False, ()
        if self.format >= WITH_LONG_SCRIPTS:
            self.hard_limits = HardLimits(self.generated_bytes, self.scanned_count, self.rows.dirty_bytes)

    def record_listings(self, *, may_stamp: bool) -> None:
        """Record the listings from now on, unless the group's fixed format cannot validate them."""
        if not self.has_fixed_format or self.format >= WITH_VALIDATED_LISTINGS:
            self.listings, self.stamps_listings = {}, may_stamp and self.format >= WITH_KEY_SET_STAMPS

    def reads_to_validate(self, keys: set[object]) -> list[Read]:
        """Return the reads of these keys and the recorded listings, as this overlay's format logs them."""
        reads = [self.reads[key] for key in sorted(self.reads.keys() & keys)]
        if self.format >= WITH_SCRIPT_CLOCKS:  # Older entries do not know `ANY_DELETION`.
            reads = [*map(ignoring_deletions, reads)]
        return [*reads, *(self.listings or ())]

    def on_budget_spent(self, error: bytes) -> None:
        """Let a request continue past the budgets of a log entry, but abort it at a hard limit.

        Before format 9, the replicas apply its writes under these budgets, so they are the hard limits.
        """
        self.is_budget_spent = True
        if self.format >= WITH_LONG_SCRIPTS:
            error = self.hard_limits.work_error(self, self.touched_keys)
        if error:
            raise LimitError(error)

    def error_reply(self, error: CommandError) -> bytes:
        """Return the reply to a command that has raised `error`. A `LimitError` also aborts the request."""
        reply = super().error_reply(error)
        if isinstance(error, LimitError) and self.format >= error.since:
            self.abort_reason = self.abort_reason or reply
        return reply

    def add_finished_work(self, generated_bytes: int, scanned_count: int) -> None:
        try:
            super().add_finished_work(generated_bytes, scanned_count)
        except LimitError as error:
            self.error_reply(error)

    def count_indexing(self) -> None:
        """At the end of a request, count the work that its writes will cause in the search indexes."""
        below = self.underlying
        if not (below.limits_indexing and self.effects):
            return
        indexes = below.search_indexes
        for key in sorted(filter(indexes.numbers_for, self.touched_keys)):
            if self.revalidates and not self.are_reads_current((key,)):
                self.abort_reason = self.abort_reason or STALE
            if self.abort_reason:
                return
            if key in self.drafts:
                self.settle(key)
            if key in self.dirty:
                values = self.dirty[key][0], (below.dirty.get(key) or below.load(key))[0]
                for number in indexes.numbers_for(key):
                    visits = sum(
                        [indexing_visits(indexes[number].definition, key, value) for value in values]
                    )
                    self.add_finished_work(0, visits)
                    self.rows.report_progress()

    def count_reply(self, reply: bytes) -> bytes:
        """Return the reply to a command of a transaction. Abort the transaction if it has too many."""
        if len(reply) >= MIN_COUNTED_REPLY_BYTES and (error := self.hard_limits.reply_error(self, reply)):
            return self.error_reply(LimitError(error))
        return reply

    def expect_changes(self) -> None:
        """From now on, check before each command that its keys have not changed since they were first read.
        The overlay shares B-tree nodes with the underlying state, so it cannot use a changed collection.
        """
        self.revalidates = True

    def are_reads_current(self, keys: Iterable[bytes]) -> bool:
        """Return whether those of the keys that were read are unchanged in the underlying state."""
        below, reads = self.underlying, self.reads
        return are_current(
            below, [ignoring_deletions(reads[key]) for key in keys if key in reads], self.now_ms
        )

    def _read_through(self, key: bytes) -> Cell:
        below = self.underlying
        try:
            self.reads[key] = (key, *below.version(key))
        except Uncached:
            if self.skips_uncached:
                return ABSENT
            raise
        cell = below.dirty.get(key) or below.load(key)
        if self.revalidates and (
            self.now_ms < cell[EXPIRES_MS] <= below.now_ms
            or self.reads[key][1] not in (0, below.version_at(cell, self.now_ms))
        ):
            self.abort_reason = STALE  # The key or one of its fields has expired since the run began.
        if self.all_keys_deleted or cell[VALUE] is None:
            return ABSENT
        return (
            cell
            if cell[VALUE].__class__ is bytes
            else (cell[VALUE].on_rows(self.rows), cell[VERSION], cell[EXPIRES_MS])
        )

    def open_draft(self, key: bytes) -> Draft:
        """Return the draft of a key. For a new one, record the read as `ignoring_deletions` would. The
        underlying state must not have changed since the overlay was created.
        """
        if (draft := self.drafts.get(key)) is not None:
            return draft
        cell = self.dirty.get(key) or self.hot.get(key)
        if cell is None:
            below = self.underlying
            try:
                cell = below.dirty.get(key) or below.load(key)
                version = below.version_at(cell, below.now_ms) if below.field_expiry.count else cell[VERSION]
            except Uncached:
                if self.skips_uncached:
                    return self.drafts.setdefault(key, Draft(None, self.now_ms, [], self.format))
                raise
            is_missing = cell[VALUE] is None or 0 < cell[EXPIRES_MS] <= below.now_ms
            self.reads[key] = (key, 0, ANY_DELETION) if is_missing else (key, version, 0)
            if self.all_keys_deleted:
                cell = ABSENT
        now_ms = self.now_ms
        draft = self.drafts[key] = Draft(
            None if 0 < cell[EXPIRES_MS] <= now_ms else cell[VALUE], now_ms, [], self.format
        )
        return draft

    def settle(self, key: bytes) -> None:
        """Discard the draft of a key, and execute its writes. The script has their replies already, so as on
        the replicas, the limits on work must not reject them.
        """
        if writes := self.drafts.pop(key).writes:
            limits, generated_bytes, scanned_count = self.limits, self.generated_bytes, self.scanned_count
            self.limits = limits.for_checked_writes()
            for args in writes:
                execute_nested(self, args)
            self.limits, self.generated_bytes, self.scanned_count = limits, generated_bytes, scanned_count

    def store(self, key: bytes, cell: Cell) -> Cell:
        """Write a key's (value, log index, expiry time) to the overlay and return the previous one, without
        size accounting.
        """
        old = self.dirty.get(key) or self.hot.get(key) or self._read_through(key)
        self.dirty[key] = cell
        return old

    def prefetch(self, keys: Sequence[bytes], min_count: int = 2) -> None:
        """Do nothing, because reads go through the underlying state's cache."""

    def walk_selected(self, start: int, end: int, names: NameFilter) -> Iterator[tuple[bytes, Cell]]:
        return names.select_from(self.walk(start), end)

    def walk(self, position: int = 0, is_wanted: PlaceTest | None = None) -> Iterator[tuple[bytes, Cell]]:
        """Yield the overlay's keys merged with the underlying ones."""
        below = None if self.all_keys_deleted else self.underlying
        return self._listing_loop().walk(self.dirty, below, position, self.end_slice)

    def key_set(self) -> KeySet | None:
        return None if self.dirty or self.drafts or self.all_keys_deleted else self.underlying.key_set()

    def _listing_loop(self) -> ListingLoop:
        if self._loop is None:
            self._loop = ListingLoop()
        return self._loop

    def flush_all(self) -> None:
        """Hide all keys. Storing a bound method in the base class's attribute would form a cycle, and leave
        each overlay to the garbage collector.
        """
        self.restart(MemoryEngine())
        self.all_keys_deleted, self._loop = True, None

    @property
    def has_lacked_data(self) -> bool:
        """Whether a command has used a placeholder for data that must be fetched for the next run."""
        return bool(self.underlying.rows.reader.missed)

    @property
    def is_void(self) -> bool:
        """Whether the run will be discarded. Its replies may be made up, so nothing else must show them."""
        return bool(self.abort_reason) or self.is_scouting or self.has_lacked_data

    def begin_command(self) -> None:
        """Prepare for the next command of a transaction. An overlay of one database has nothing to do."""

    def selected_database(self, own: int) -> int:
        """Return the database of the next command. An overlay of one group returns that group's, `own`."""
        return own

    def call(self, args: list[bytes], command: Command | None = None) -> bytes:
        """Execute a command for a script and return its reply.

        Pass `command` if the table entry is already known and the arity has been checked.
        """
        if command is None:
            command = find(args[0])
            if command is None or not arity_fits(command, len(args)):
                return execute_guarded(self, args)
        return (
            NOT_ALLOWED_IN_SCRIPT
            if not _FORBIDDEN_FLAGS.isdisjoint(command.flags)
            else self._execute_and_record(args, command)
        )

    def execute_in_transaction(self, args: list[bytes]) -> bytes:
        """Execute a command of a transaction and return its reply."""
        command = INTERNAL.get(args[0]) or find(args[0])
        if command is None or not arity_fits(command, len(args)):
            return execute_guarded(self, args)
        if "connection" in command.flags:
            return execute_nested(self, args)  # This returns the error reply.
        return self.count_reply(self._execute_and_record(args, command))

    def _execute_and_record(self, args: list[bytes], command: Command) -> bytes:
        is_listing = "lists_keys" in command.flags
        if not (self.underlying.has_all_keys or command.first_key or is_listing):
            return _CROSSSLOT_ERROR
        keys = () if "reads_any_key" in command.flags else keys_of(command, args)
        if self.revalidates and (
            self.abort_reason
            or not (
                self.are_reads_current(keys)
                if keys
                else (is_listing and len(self.reads) > MAX_READS_CHECKED_BY_LISTING)
                or self._are_all_current()
            )
        ):
            self.abort_reason = self.abort_reason or STALE
            return self.abort_reason
        if self.drafts:
            for key in [*(keys or self.drafts)]:
                if key in self.drafts:
                    self.settle(key)
        if is_listing:
            return self._execute_listing(args)
        writes = "write" in command.flags
        reply = execute_guarded(self, args, command.apply if writes else None)
        self.touched_keys.update(keys or self._listing_loop().new_keys(self.reads, self.dirty))
        if writes and reply[:1] != b"-":
            rewrite = command.script.rewrite
            self.effects += rewrite(args, reply, self.format) if rewrite else [args]
        return reply

    def _are_all_current(self) -> bool:
        """Return whether all reads are current. They are checked once for each underlying state."""
        loop, state = self._listing_loop(), (self.underlying.index, self.underlying.now_ms)
        if loop.checked_at != state and self.are_reads_current(self.reads):
            loop.checked_at = state
        return loop.checked_at == state

    def _execute_listing(self, args: list[bytes]) -> bytes:
        loop, page = self._listing_loop(), None
        if self.listings is not None and args[0].upper() in (b"SCAN", b"KEYS"):
            with suppress(CommandError):  # The command reports that.
                page = Page(args, self.short_cursors, self.now_ms, scan_order(self.format))
                args = loop.with_larger_count(args, page)
        loop.page = page
        reply = execute_guarded(self, args)
        loop.page = None
        if reply[:1] != b"-":
            self.listing_count += 1
            self._record_listing(args, reply, page)
        self.touched_keys.update(loop.new_keys(self.reads, self.dirty))
        return reply

    def _record_listing(self, args: list[bytes], reply: bytes, page: Page | None) -> None:
        """Record what the reply to a command such as KEYS depends on in the underlying state."""
        if self.listings is None or self.all_keys_deleted:
            return
        if page is not None and page.is_complete:
            self._listing_loop().record(page, page.end(reply), self.listings, self.stamps_listings)
            return
        name, listing, below = args[0].upper(), listing_of(args, self.now_ms), self.underlying
        if name == b"RANDOMKEY" and reply != self.null:
            self.cell(reply[reply.index(b"\n") + 1 : -2])  # Any key will do, as long as it exists.
            return
        if name == b"DBSIZE" and below.keys != self.initial_key_count:
            self.abort_reason = STALE
        if page is not None:
            listing = msgspec.structs.replace(page.listing, end=page.end(reply))
        self.listings[as_read(listing, digest_of(below, listing))] = None


class _OverlayWithinBudgets(Overlay):
    """The overlay of a transaction that was prepared before format 10. The budgets of its log entry may
    reject its commands.
    """

    __slots__ = ()

    def on_budget_spent(self, error: bytes) -> None:
        raise CommandError(error)

    def error_reply(self, error: CommandError) -> bytes:
        return CommandContext.error_reply(self, error)

    def count_reply(self, reply: bytes) -> bytes:
        self.reply_budget -= len(reply)
        return reply


class SpeculativeResult(NamedTuple):
    """The result of a speculative run: replies, keys only read, keys written, and deterministic write
    commands. If it has reached a hard limit, `rejection` is the error reply, and the rest is incomplete.
    """

    replies: list[bytes]
    reads: set[bytes]
    writes: set[bytes]
    effects: list[list[bytes]]
    rejection: bytes = b""


_OVERWRITES = {
    (name, command.script.overwrite_length)
    for name, command in TABLE.items()
    if command.script.overwrite_length
}
_name_of, _key_of = itemgetter(0), itemgetter(1)


def _only_overwrite(commands: Sequence[list[bytes] | bytes]) -> bool:
    if bytes in map(type, commands):
        return False
    names = map(bytes.upper, map(_name_of, cast("list[list[bytes]]", commands)))
    return _OVERWRITES.issuperset(zip(names, map(len, commands), strict=True))


def speculate(
    below: CommandContext, commands: Sequence[list[bytes] | bytes], now_ms: int, index: int
) -> SpeculativeResult:
    """Run commands on an overlay as of `now_ms` and log index `index`. A bytes item is a precomputed reply.

    Before format 10, raise `CommandError` if the current log entry has spent its budget for scans.
    """
    below.charge_visits(0)
    if not below.limits_indexing and _only_overwrite(commands):
        # No overlay is needed, which saves a quarter of a cross-shard MSET.
        effects = cast("list[list[bytes]]", list(commands))
        return SpeculativeResult([OK] * len(effects), set(), set(map(_key_of, effects)), effects)
    is_whole = below.format >= WITH_WHOLE_REQUESTS
    overlay = Overlay(below) if is_whole else _OverlayWithinBudgets(below)
    overlay.set_protocol(below.protocol)
    overlay.now_ms, overlay.index = now_ms, index
    if is_whole:
        overlay.random_counter = below.random_counter  # A trial must draw what the real run will draw.
    else:
        if below.format >= WITH_LARGE_REQUESTS:
            overlay.limits = overlay.limits.for_transaction(len(commands))
        overlay.generated_bytes, overlay.scanned_count = below.generated_bytes, below.scanned_count
    replies = [
        given if isinstance(given, bytes) else overlay.abort_reason or overlay.execute_in_transaction(given)
        for given in commands
    ]
    if is_whole:
        overlay.count_indexing()
        below.add_finished_work(overlay.generated_bytes, overlay.scanned_count)
    else:
        below.generated_bytes, below.scanned_count = overlay.generated_bytes, overlay.scanned_count
    writes = set(overlay.dirty)
    reads = overlay.reads.keys() - writes
    return SpeculativeResult(replies, reads, writes, overlay.effects, overlay.abort_reason)
