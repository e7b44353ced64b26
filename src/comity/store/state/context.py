"""The execution context of commands: one group's keys, at the time and index of the entry being applied."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Any, NamedTuple

from xxhash import xxh3_64_intdigest

from comity.formats.versions import SUPPORTED
from comity.store.compat import replies
from comity.store.engines import Engine
from comity.store.engines.layout import ABSENT, EXPIRES_MS, FAMILY_FIELDS, HASH_BYTES, VALUE, VERSION, Cell
from comity.store.engines.staged import StagedEngine
from comity.store.errors import CommandError, LimitError
from comity.store.feed.log import FeedLog
from comity.store.feed.records import FeedSettings
from comity.store.limits import (
    ELEMENTS_SETTING,
    ENCODING_LIMITS,
    FORMAT_9_ELEMENTS,
    MAX_ELEMENTS,
    MAX_STORED_BYTES,
    MAX_STRING_BYTES,
    REPLY_BYTES_PER_SCANNED_KEY,
)
from comity.store.old_formats import (
    WITH_ABORTING_LIMITS,
    WITH_DEFERRED_INDEXING,
    WITH_EXACT_WATCHES,
    WITH_HIDDEN_PROBE_KEYS,
    WITH_INDEXING_LIMITS,
    WITH_LARGE_COLLECTIONS,
    WITH_LOCKED_EXPIRY,
    WITH_PAGED_STRINGS,
    WITH_SHORT_CURSORS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.sessions.client_sessions import SessionTable
from comity.store.state.change_feed import EXPIRED
from comity.store.state.deletions import Deletions, encode_words
from comity.store.state.expiry import READ_AHEAD_ENTRIES, ExpiryIndex
from comity.store.state.index_definition import Definition
from comity.store.state.index_set import IndexSet
from comity.store.state.key_versions import (
    INDEX_MASK,
    WATCHED,
    expired_fields_version,
    unwatched_version,
    watched_index,
)
from comity.store.state.lease_table import LeaseTable
from comity.store.state.ordered_index import OrderedIndex
from comity.store.state.probe_keys import is_probe_key
from comity.store.state.txn_table import TxnTable
from comity.store.state.vector_cache import VectorCache
from comity.store.state.write_back_cache import WriteBackCache
from comity.store.values.field_ttl import drop_expired, first_expiry_ms, next_expiry_ms
from comity.store.values.paged_string import MAX_WHOLE_BYTES, PagedString, String, new_paged_string
from comity.store.values.value import Kind, Leaf, Value, new_value

MAX_RECORDED_FLUSH_KEYS = 1000
"""A flush of more keys than this does not record them, and so aborts every WATCH of a missing key."""

WRONG_TYPE = b"WRONGTYPE Operation against a key holding the wrong kind of value"

TOO_LONG = b"ERR string exceeds maximum allowed size (proto-max-bulk-len)"


ENTRY_OUTPUT_EXCEEDED = (
    b"TRYAGAIN commands sent at once would make too much data of too little: nothing was done; send this one "
    b"again, after the answers to those before it"
)

COMMAND_OUTPUT_EXCEEDED = b"ERR this would make more than %d bytes at once; do it in parts"

TOO_MANY_VISITED = (
    b"TRYAGAIN commands sent at once would look at too many keys or elements: nothing was done; send this "
    b"one again, by itself"
)

NOT_ALLOWED_IN_ONCE = (
    b"ERR what may differ between nodes is not remembered by CLIENT ONCE: send this by itself"
)

_NEVER = repeat(0)
"""The expiry times of any number of keys that do not expire."""

Counters = tuple[int, int, int]
"""The work counters of a `CommandContext`: (random numbers drawn, bytes generated, keys and elements
scanned).
"""


class KeySet(NamedTuple):
    """Identifies the names of a group's keys, including expired ones. It is the same on all replicas."""

    stamp: int
    """Changes whenever a key is created or deleted."""
    first_expiry_ms: int
    """The earliest expiry time of a key, or 0 if none has one."""


class CommandContext(WriteBackCache):
    """The keys of a replication group, as command handlers read and write them.

    Each key has a cell: a (value, log index of the last write, expiry time) tuple.

    `now_ms` is the replicated clock, in Unix milliseconds, which log entries advance; a key that expires at
    or before it does not exist. `index` is the log index being applied. `protocol` is the RESP version of
    replies, and `null` and `null_array` are its null replies. `random_counter` separates the random choices
    within one entry. The key count includes expired keys that are not reclaimed yet. `frozen_version` is the
    oldest `Batch.version` accepted. `catalogue` is opaque here and is changed only by COMITY.CATALOGUE.
    `execute` runs a nested command. `is_local_read` says that no other replica must arrive at the same reply,
    so that a command may use `walk_step`.

    Two counters measure the work of an entry against its budgets (see `ReplicatedLimits`): the bytes
    generated, and the keys and elements scanned. `reply_budget` is 0 on a replica that discards the replies.

    Before format 10, `reply_budget` also counts down the bytes left for read replies, and reads are skipped
    without it. As only some replicas execute them, they use their own copies of the two counters and of
    `random_counter`, kept in `read_counters`. The exception is a read inside CLIENT ONCE, whose reply is
    replicated state.
    """

    __slots__ = (
        "before_slow_read",
        "before_transaction",
        "blocked_keys",
        "catalogue",
        "catalogue_version",
        "clients",
        "configure_feed",
        "configure_indexes",
        "deletions",
        "encoding_limits",
        "evicted_key_count",
        "execute",
        "expired_key_count",
        "expiry",
        "feed",
        "field_expiry",
        "field_ttls_set",
        "flush_all",
        "format",
        "frozen_version",
        "generated_bytes",
        "has_fixed_format",
        "has_indexes",
        "has_local_reply",
        "index",
        "inside_client_once",
        "inside_effects",
        "inside_transaction",
        "is_budget_spent",
        "is_local_read",
        "keeps_expired_copies",
        "keys",
        "keys_in",
        "leases",
        "limits",
        "logged_max_elements",
        "now_ms",
        "null",
        "null_array",
        "ordered_index",
        "prefix",
        "protocol",
        "random_counter",
        "read_counters",
        "ready_keys",
        "reply_budget",
        "scanned_count",
        "search_indexes",
        "speculate",
        "txns",
        "unpredictable_commands",
        "validations",
        "vector_cache",
    )

    has_all_keys = True
    """Whether this context holds all keys of a group, rather than a fetched subset."""

    def __init__(self, engine: Engine, prefix: bytes, cache_bytes: int, clients: SessionTable) -> None:
        super().__init__(engine, prefix, cache_bytes)
        self.prefix = prefix
        self.clients = clients
        self.expiry = ExpiryIndex(engine, prefix)
        self.field_expiry = ExpiryIndex(engine, prefix, FAMILY_FIELDS)
        """An index of hashes by the expiry time of their earliest field."""
        self.field_ttls_set = 0
        """An upper bound on the hash fields that the current log entry has given a TTL."""
        self.leases: LeaseTable | None = None
        """Only a state machine's context has them."""
        self.deletions = Deletions()
        self.catalogue = b""
        self.catalogue_version = self.frozen_version = 0
        self.txns = TxnTable()
        """The locks and outcomes of cross-shard transactions."""
        self.keys = 0
        """The number of keys, including expired ones that are not reclaimed yet."""
        self.now_ms = self.index = 0
        self.format = SUPPORTED.newest
        """The cluster format version of the log entry being applied; see `Proposal.format`."""
        self.has_fixed_format = False
        """Whether `format` never advances, as in a Byzantine group."""
        self.expired_key_count = self.evicted_key_count = 0
        """The numbers of keys expired and evicted since this replica started."""
        self.random_counter = 0
        self.limits = clients.limits
        self.encoding_limits = ENCODING_LIMITS
        self.logged_max_elements = 0
        """The `max_elements` of the log entry that is being applied, or 0 between entries."""
        self.rows.set_inline_limit(self.limits.node_entries)
        self.reply_budget = self.limits.answer_bytes
        """The bytes left for read replies."""
        self.generated_bytes = 0
        self.scanned_count = 0
        self.read_counters: Counters = (0, 0, 0)
        self.is_budget_spent = False
        """Whether the log entry must end after the current request."""
        self.inside_effects = False
        """Whether the commands have already succeeded in a speculative run, possibly in an older format."""
        self.inside_client_once = self.is_local_read = False
        self.has_local_reply = False
        """Set by a command whose reply may differ between replicas."""
        self.keeps_expired_copies = False
        """Whether a migration's copy is stored although it has expired, so that the change feed will record
        its expiry.
        """
        self.ordered_index: OrderedIndex | None = None
        """The keys in byte order. Maintained only in range-partitioned keyspaces."""
        self.blocked_keys: set[bytes] = set()
        """Keys on which clients of this node are blocked."""
        self.ready_keys: dict[bytes, None] = {}
        """The keys on which clients are blocked and that have since changed, so that those clients should
        retry.
        """
        self.protocol = 2
        self.null = b"$-1\r\n"
        self.null_array = b"*-1\r\n"
        self.execute: Callable[[CommandContext, list[bytes]], bytes]
        self.keys_in: Callable[[list[bytes], int], list[bytes]]
        """Returns the keys of a command."""
        self.unpredictable_commands: frozenset[bytes]
        self.flush_all: Callable[[], None]
        self.feed: FeedLog
        self.vector_cache: VectorCache
        self.configure_feed: Callable[[FeedSettings], None]
        self.search_indexes: IndexSet
        """Current between log entries. Only a state machine's context and a view of all its keys have it."""
        self.configure_indexes: Callable[[int, list[Definition]], None]
        self.has_indexes = False
        """Whether writes to this context update any `search_indexes`."""
        self.inside_transaction = False
        """Whether the commands of an EXEC are being executed."""
        self.before_slow_read: Callable[[], None] | None = None
        """Called before each read that is not flagged as fast, unless it is in a log entry or a script."""
        self.before_transaction: Callable[[Sequence[list[bytes] | bytes]], None] | None = None
        """Lets a restore see the commands of a transaction, or a script's writes, before they run."""
        self.validations: list[tuple[list[tuple[bytes, int, int]], bool]] = []
        """The reads of each COMITY.EFFECTS in the current batch, and whether they were still valid."""
        self.speculate: Callable[[CommandContext, Sequence[list[bytes] | bytes], int, int], Any]
        """Runs commands without applying them; see `scripts.overlay.speculate`."""

    @property
    def runs_requests_whole(self) -> bool:
        """Whether the result of a transaction is independent of what shares its log entry."""
        return self.format >= WITH_WHOLE_REQUESTS

    @property
    def short_cursors(self) -> bool:
        """Whether the SCAN family uses short cursors. CLIENT ONCE stores its replies, so a group with a fixed
        format keeps the long ones there.
        """
        return self.format >= WITH_SHORT_CURSORS or (self.has_fixed_format and not self.inside_client_once)

    @property
    def has_log(self) -> bool:
        """Whether a log orders the writes, unlike in a leaderless keyspace or an external backend."""
        return True

    @property
    def can_page_strings(self) -> bool:
        """Whether large strings become paged. A leaderless keyspace stores each value in one piece."""
        return self.format >= WITH_PAGED_STRINGS and self.rows.max_inline_entries > 0

    def set_protocol(self, protocol: int) -> None:
        """Set the RESP version of subsequent replies."""
        if protocol != self.protocol:
            self.protocol = protocol
            self.null = b"_\r\n" if protocol == 3 else b"$-1\r\n"
            self.null_array = b"_\r\n" if protocol == 3 else b"*-1\r\n"

    # -- reading

    def cell(self, key: bytes) -> Cell | None:
        """Return a key's (value, log index of the last write, expiry time), or None if it is missing or
        expired.
        """
        cell = self.dirty.get(key) or self.load(key)
        if cell[VALUE] is None or (cell[EXPIRES_MS] and cell[EXPIRES_MS] <= self.now_ms):
            return None
        return cell

    def string(self, key: bytes) -> Cell | None:
        """Return a string key's (`String`, log index of the last write, expiry time), or None if it is
        missing. Raise WRONGTYPE for other types.
        """
        cell = self.dirty.get(key) or self.load(key)
        if cell[VALUE] is None or (cell[EXPIRES_MS] and cell[EXPIRES_MS] <= self.now_ms):
            return None
        if cell[VALUE].__class__ is not bytes:
            return _as_paged_string(cell[VALUE]), cell[VERSION], cell[EXPIRES_MS]
        return cell

    def get(self, key: bytes) -> String | None:
        """Return the string at a key, or None if it is missing. Raise WRONGTYPE for other types."""
        cell = self.dirty.get(key) or self.load(key)
        if 0 < cell[EXPIRES_MS] <= self.now_ms:
            return None
        data: bytes | None = cell[VALUE]
        if data is not None and data.__class__ is not bytes:
            return _as_paged_string(cell[VALUE])
        return data

    def value(self, key: bytes, kind: Kind) -> Value | None:
        """Return the collection at a key for reading, or None if it is missing. Raise WRONGTYPE for another
        kind.
        """
        value: Value | None
        value, _, expires_ms = self.dirty.get(key) or self.load(key)
        if value is None or (expires_ms and expires_ms <= self.now_ms):
            return None
        if value.__class__ is not Value or value.kind is not kind:
            raise CommandError(WRONG_TYPE)
        return value

    def only_leaves(self, keys: Sequence[bytes]) -> Iterator[Leaf | None]:
        """Yield the `Value.only_leaf` of the collection at each key, if any, even if it has expired."""
        for key in keys:
            value = (self.dirty.get(key) or self.load(key))[VALUE]
            yield value.only_leaf() if isinstance(value, Value) else None

    def walk_unexpired(self, position: int = 0) -> Iterator[tuple[bytes, Cell]]:
        """Yield (key hash + key, record of the key) for each unexpired key, in hash order from the hash
        `position`.
        """
        now_ms = self.now_ms
        for place, cell in self.walk(position):
            if not 0 < cell[EXPIRES_MS] <= now_ms:
                yield place, cell

    @property
    def hides_probe_keys(self) -> bool:
        """Whether replies leave out the keys of the consistency probe (see `probe_keys`). A reply that CLIENT
        ONCE stores is replicated state, so before format 9 it must include them.
        """
        return not self.inside_client_once or self.format >= WITH_HIDDEN_PROBE_KEYS

    @property
    def max_elements(self) -> int:
        """The number of elements that one command may hold in memory. Replicas must agree, so a log entry has
        its leader's limit. Reads and speculative runs have this node's.
        """
        if self.format < WITH_LARGE_COLLECTIONS:
            return FORMAT_9_ELEMENTS
        return self.logged_max_elements or self.encoding_limits.get(ELEMENTS_SETTING, MAX_ELEMENTS)

    @property
    def limits_indexing(self) -> bool:
        """Whether there are search indexes whose upkeep counts toward the hard limits of a transaction."""
        return self.has_indexes and WITH_INDEXING_LIMITS <= self.format < WITH_DEFERRED_INDEXING

    def charge_bytes(self, size: int, overhead_bytes: int = 0) -> None:
        """Count `size` generated bytes. Raise `CommandError` if the command must not run. A collection that
        is built also has `overhead_bytes` for its elements, whose number has a limit of its own.

        Call this before changing any state, so that a rejected command has no effect.
        """
        limit = self.limits.answer_bytes
        if overhead_bytes and self.format >= WITH_LARGE_COLLECTIONS:
            limit = self.limits.written_bytes
            is_too_large = size > limit
        else:
            is_too_large = size + overhead_bytes > limit
        if is_too_large:
            raise LimitError(COMMAND_OUTPUT_EXCEEDED % limit)
        size += overhead_bytes
        if self.generated_bytes + size > self.limits.made_per_entry and (
            self.generated_bytes or self.format >= WITH_WHOLE_REQUESTS
        ):
            self.on_budget_spent(ENTRY_OUTPUT_EXCEEDED)
            self.rows.expect(size // REPLY_BYTES_PER_SCANNED_KEY)
        self.generated_bytes += size

    def charge_visits(self, count: int) -> None:
        """Count `count` scanned keys or elements. Raise `CommandError` if the command must not run.

        Call this before changing any state, so that a rejected command has no effect.
        """
        if self.scanned_count >= self.limits.visited_per_entry:
            self.on_budget_spent(TOO_MANY_VISITED)
        self.scanned_count += count

    def on_budget_spent(self, error: bytes) -> None:
        """End the log entry after the current request. Before format 10, reject the command with `error`."""
        if self.format < WITH_WHOLE_REQUESTS:
            raise CommandError(error)
        self.is_budget_spent = True

    def error_reply(self, error: CommandError) -> bytes:
        """Return the reply to a command of a transaction or script that has raised `error`."""
        return replies.error(error.text)

    def add_finished_work(self, generated_bytes: int, scanned_count: int) -> None:
        """Count work that has already been done. Since format 10."""
        self.generated_bytes += generated_bytes
        self.scanned_count += scanned_count
        limits = self.limits
        if self.generated_bytes > limits.made_per_entry or self.scanned_count >= limits.visited_per_entry:
            self.on_budget_spent(TOO_MANY_VISITED)

    def hold(self, size: int) -> None:
        """Note that a search keeps this many more bytes. Only a long one, on a `KeysView`, counts them."""

    def charge_local_visits(self, count: int) -> None:
        """Count scanned keys like `charge_visits`, for a command whose reply may differ between replicas.
        Raise `CommandError` inside CLIENT ONCE, which stores the reply as replicated state.
        """
        if self.inside_client_once:
            raise CommandError(NOT_ALLOWED_IN_ONCE)
        self.has_local_reply = True
        self.charge_visits(count)

    def reset_work_counters(self) -> None:
        """Reset the work counters at the start of a log entry or a run of reads."""
        self.random_counter = self.generated_bytes = self.scanned_count = 0
        self.read_counters = (1 << 40, 0, 0)
        self.is_budget_spent = False

    def random_word(self) -> int:
        """Return a 64-bit pseudo-random number determined by the log index and `random_counter`."""
        self.random_counter += 1
        return xxh3_64_intdigest(b"%d %d" % (self.index, self.random_counter))

    # -- writing

    def put(self, key: bytes, data: Any, expires_ms: int = 0) -> None:
        """Store a string or collection that expires at `expires_ms` (0 for never). A past time deletes the
        key.
        """
        if expires_ms and expires_ms <= self.now_ms and not self.keeps_expired_copies:
            old = self._remove(key)
            if data.__class__ is not bytes and not _is_same_value(data, old[VALUE]):
                self.discard(data)
            self.deletions.record(key, self.index, self.index, self.format)
            return
        if len(data) > MAX_WHOLE_BYTES and data.__class__ is bytes and self.can_page_strings:
            data = new_paged_string(data, self.rows)
        before, _, old_expires_ms = self.store(key, (data, self.index, expires_ms))
        if self.ordered_index is not None and (before is None or old_expires_ms != expires_ms):
            self.ordered_index.put(key, expires_ms)
        if before is None:
            self.keys += 1
        elif before.__class__ is not bytes and before is not data and not _is_same_value(before, data):
            self._free_value(key, before)
            if before.kind.may_be_empty:
                self.signal_ready(key)  # Wake clients blocked on the stream that was replaced.
        if data.__class__ is not bytes and before is not data and not _is_same_value(data, before):
            if data.kind.has_field_ttls and data.metadata:
                self.field_expiry.add(data.metadata, key)
                self.field_ttls_set += len(data.trees[2])
            self.signal_ready(key)
        if old_expires_ms != expires_ms:
            if old_expires_ms:
                self.expiry.remove(old_expires_ms, key)
            if expires_ms:
                self.expiry.add(expires_ms, key)

    def signal_ready(self, key: bytes) -> None:
        """Mark a key as changed, so that clients blocked on it retry."""
        if key in self.blocked_keys:
            self.ready_keys[key] = None

    def discard(self, value: Value) -> None:
        """Free the B-tree nodes of a newly built collection that will not be stored."""
        if value.rows.collection_id:
            self.rows.delete_value(value.rows.collection_id)

    def put_all(
        self, keys: Sequence[bytes], values: Sequence[bytes], expiry_times: Iterable[int] = _NEVER
    ) -> None:
        """Execute a SET for each key, with its value and its expiry time (0 for never), in order."""
        put = self.put
        if self.changes.enabled:
            self.changes.put_all(put, keys, values, expiry_times)
            return
        for key, data, expires_ms in zip(keys, values, expiry_times, strict=False):
            put(key, data, expires_ms)

    def for_update(self, key: bytes, kind: Kind) -> Value:
        """Return a mutable version of the collection at a key, or a new empty one. Call `save` after changing
        it.
        """
        value: Value | None
        value, _, expires_ms = self.dirty.get(key) or self.load(key)
        if value is None:
            return new_value(kind, self.rows)
        if expires_ms and expires_ms <= self.now_ms:
            self.delete(key)
            return new_value(kind, self.rows)
        if value.__class__ is not Value or value.kind is not kind:
            raise CommandError(WRONG_TYPE)
        if value.epoch != self.rows.epoch:
            value = value.writable()
        if value.metadata and kind.has_field_ttls and value.metadata <= self.now_ms:
            drop_expired(value, self.now_ms, len(value.trees[2]))
            self.changes.imply(EXPIRED, key)
            self.save(key, value)
            return self.for_update(key, kind)
        return value

    def save(self, key: bytes, value: Value) -> None:
        """Store a collection obtained from `for_update`. An empty collection is deleted, unless it is a
        stream.

        Saving it again in the same log entry matters only if it has become empty, has field TTLs, or changes
        are being reported.
        """
        before, index, expires_ms = old = self.dirty.get(key) or self.load(key)
        root = value.trees[0].root
        if not (root.values or root.keys or value.kind.may_be_empty):
            self._free_value(key, value)
            self._remove(key, forgets=False)
            self.deletions.record(key, self.index, self.index, self.format)
            return
        if value.kind.has_field_ttls and len(value.trees) > 1:
            self._update_field_expiry_index(key, value, first_expiry_ms(value))
        if before is not value:
            self.store(key, (value, self.index, expires_ms))
        elif index == self.index:
            if self.changes.enabled:
                self.changes.touch(key, old, old)
            if not value.kind.is_string:  # A short command can multiply the weight of a string.
                return  # Already saved by this entry. A later entry updates its weight.
        elif key in self.dirty and not self.changes.enabled:
            self.dirty[key] = (value, self.index, expires_ms)
        else:
            self.store(key, (value, self.index, expires_ms))
        if before is None:
            self.keys += 1
            if self.ordered_index is not None:
                self.ordered_index.put(key, 0)
        size = value.recompute_sizes()
        self.dirty_bytes += size - value.size
        self.weight += value.weight - value.charged_weight
        value.size, value.charged_weight = size, value.weight

    def save_unwatched(self, key: bytes, value: Value) -> None:
        """Like `save`, for a change that WATCH ignores unless it creates the key."""
        before = self.cell(key)
        self.save(key, value)
        self.hide_from_watch(key, before)

    def hide_from_watch(self, key: bytes, before: Cell | None) -> None:
        """Make WATCH ignore the write that has just replaced a key's record `before`."""
        if before is not None and self.format >= WITH_EXACT_WATCHES and (cell := self.dirty.get(key)):
            self.dirty[key] = cell[VALUE], unwatched_version(before[VERSION], self.index), cell[EXPIRES_MS]

    def _update_field_expiry_index(self, key: bytes, value: Value, first_ms: int) -> None:
        """Update a hash's entry in `field_expiry` to `first_ms`, its earliest field expiry (0 for none)."""
        if first_ms != (value.metadata or 0):
            if value.metadata:
                self.field_expiry.remove(value.metadata, key)
            if first_ms:
                self.field_expiry.add(first_ms, key)
            value.metadata = first_ms

    def _free_value(self, key: bytes, value: Value) -> None:
        """Free the B-tree nodes of a deleted collection, and remove it from the index of hash field expiry
        times.
        """
        if value.rows.collection_id:
            self.rows.delete_value(value.rows.collection_id)
        if value.kind.has_field_ttls and value.metadata:
            self.field_expiry.remove(value.metadata, key)

    def detach(self, key: bytes) -> Cell:
        """Remove a key and return its (value, log index, expiry time), without freeing the value's B-tree
        nodes, so that RENAME can store it under another key.
        """
        cell = self._remove(key, forgets=False)
        if cell[VALUE].__class__ is Value and cell[VALUE].kind.has_field_ttls and cell[VALUE].metadata:
            self.field_expiry.remove(cell[VALUE].metadata, key)
        self.deletions.record(key, self.index, self.index, self.format)
        return cell

    def _remove(self, key: bytes, forgets: bool = True) -> Cell:
        """Remove a key and return its old (value, log index, expiry time). With `forgets` false, a
        collection's B-tree nodes are not freed.
        """
        old = self.dirty.get(key) or self.load(key)
        data = old[VALUE]
        if data is not None:
            if data.__class__ is not bytes:
                if forgets:
                    self._free_value(key, data)
                if data.kind.may_be_empty:
                    self.signal_ready(key)  # Wake clients blocked on the deleted stream.
            self.keys -= 1
            if self.ordered_index is not None:
                self.ordered_index.remove(key)
            if old[EXPIRES_MS]:
                self.expiry.remove(old[EXPIRES_MS], key)
            self.store(key, ABSENT)
        return old

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return True if it existed and had not expired."""
        old = self._remove(key)
        if old[VALUE] is None:
            return False
        self._record_deletion(key, old)
        return not 0 < old[EXPIRES_MS] <= self.now_ms

    def is_past(self, time_ms: int) -> bool:
        return time_ms <= self.now_ms

    def has_expired_data(self) -> bool:
        """Return whether a key or hash field has expired and is not reclaimed yet."""
        return any(index.count and index.first_due(self.now_ms) for index in (self.expiry, self.field_expiry))

    def reclaim_expired_keys(self, limit: int) -> int:
        """Delete up to `limit` expired keys, earliest first, stopping at a locked key. Return the number
        deleted.
        """
        if self.expiry.first_due(self.now_ms) is None:
            return 0
        if self.txns:
            return self._reclaim_until_locked(limit)
        count = 0
        while count < limit and (
            due := self.expiry.take_due(self.now_ms, min(limit - count, READ_AHEAD_ENTRIES))
        ):
            self._delete_expired([key for _, key in due])
            count += len(due)
        return count

    def _delete_expired(self, keys: list[bytes]) -> None:
        """Delete expired keys that have already been taken out of the expiry index."""
        for key in keys:
            old = self.store(key, ABSENT)
            data = old[VALUE]
            if data.__class__ is not bytes:
                self._free_value(key, data)
                if data.kind.may_be_empty:
                    self.signal_ready(key)  # Wake clients blocked on the deleted stream.
            self._record_deletion(key, old)
        if self.ordered_index is not None:
            for key in keys:
                self.ordered_index.remove(key)
        self.keys -= len(keys)
        client_keys = len(keys) - sum(map(is_probe_key, keys))
        self.expired_key_count += client_keys
        self.changes.expired_keys += client_keys

    def _reclaim_until_locked(self, limit: int) -> int:
        """Delete expired keys one at a time, up to `limit` or the first that a transaction has locked. Return
        the number deleted.
        """
        for count in range(limit):
            first = self.expiry.first_due(self.now_ms)
            if first is None or self.txns.blocks(first[1:], writes=True):
                return count
            self.delete(first[1])
            if not is_probe_key(first[1]):
                self.expired_key_count += 1
                self.changes.expired_keys += 1
        return limit

    def reclaim_expired_fields(self, limit: int) -> None:
        """Remove up to `limit` expired hash fields, earliest first, stopping at a locked key."""
        while limit > 0:
            first = self.field_expiry.first_due(self.now_ms)
            if first is None or self.txns.blocks(first[1:], writes=True):
                return
            value = (self.dirty.get(first[1]) or self.load(first[1]))[0].writable()
            limit -= drop_expired(value, self.now_ms, limit)
            self.save(first[1], value)

    def restart(self, engine: Engine) -> None:
        """Drop all keys and continue on `engine`, which must be empty."""
        super().restart(engine)
        self.expiry = ExpiryIndex(engine, self.prefix)
        self.field_expiry = ExpiryIndex(engine, self.prefix, FAMILY_FIELDS)
        self.keys = 0
        if self.ordered_index is not None:
            self.ordered_index = OrderedIndex(self.rows)

    def record_flush(self) -> None:
        """Record for WATCH that all keys are about to be deleted."""
        if self.format < WITH_EXACT_WATCHES or self.keys > MAX_RECORDED_FLUSH_KEYS:
            self.deletions.record_all(self.index)
            return
        for place, cell in islice(self.walk(), self.keys):
            self._record_deletion(place[HASH_BYTES:], cell)

    def _record_deletion(self, key: bytes, old: Cell) -> None:
        """Record for WATCH that a key's record `old` was deleted. That is no change if it had expired."""
        changed_at = old[VERSION] & INDEX_MASK if 0 < old[EXPIRES_MS] <= self.now_ms else self.index
        self.deletions.record(key, self.index, changed_at, self.format)

    def complete_flush(self, engine: Engine) -> None:
        """Finish a flush, and read from `engine` from now on. It must hold exactly the flushed state."""
        self.engine = self.engine.after_flush(engine) if isinstance(self.engine, StagedEngine) else engine
        self.expiry.engine = self.field_expiry.engine = self.rows.engine = engine
        self.end_flush()
        self.expiry.end_flush()
        self.field_expiry.end_flush()

    # -- watching

    def version(self, key: bytes) -> tuple[int, int]:
        """Return the (version, last deletion) pair that WATCH compares.

        The version is 0 for a missing key. The last deletion is its stamp in `deletions`.
        """
        cell = self.dirty.get(key) or self.load(key)
        deleted = self.deletions.stamp(key, self.format)
        if cell[VALUE] is None:
            return 0, deleted
        if 0 < cell[EXPIRES_MS] <= self.now_ms:
            return 0, max(deleted, cell[VERSION] & INDEX_MASK)
        return cell[VERSION] if cell[VALUE].__class__ is bytes else self.version_at(
            cell, self.now_ms
        ), deleted

    def version_at(self, cell: Cell, now_ms: int) -> int:
        """Return the version of a key's record at a time. Only that of a hash depends on the time."""
        value = cell[VALUE]
        if (
            value.__class__ is Value
            and value.kind.has_field_ttls
            and 0 < (value.metadata or 0) <= now_ms
            and self.format >= WITH_LOCKED_EXPIRY
        ):
            return expired_fields_version(cell[VERSION], next_expiry_ms(value, now_ms))
        return cell[VERSION]

    def key_set(self) -> KeySet | None:
        """Return what identifies the present set of keys, or None if that is unknown.

        Every deletion changes `deletions`, and without one, every new key changes the number of keys.
        """
        first = self.expiry.first()
        stamp = xxh3_64_intdigest(encode_words(self.deletions.by_bucket), self.keys)
        return KeySet(stamp, 0 if first is None else first[0])

    def unchanged(self, key: bytes, version: int, deleted: int) -> bool:
        """Return True if a key has not changed since WATCH saw it with this `version` and last deletion
        index.
        """
        if version:
            cell = self.dirty.get(key) or self.load(key)
            found = self.version_at(cell, self.now_ms) if self.field_expiry.count else cell[VERSION]
            is_same = found == version or (
                deleted == WATCHED and watched_index(found) == watched_index(version)
            )
            return bool(is_same and cell[VALUE] is not None and not 0 < cell[EXPIRES_MS] <= self.now_ms)
        if (current := self.version(key)) == (0, deleted):
            return True
        if self.format < WITH_EXACT_WATCHES or current[0] or not 0 <= deleted < current[1]:
            return False
        expired_version = (self.dirty.get(key) or self.load(key))[1] & INDEX_MASK
        return expired_version <= deleted and not self.deletions.may_have_changed(key, deleted)


def _as_paged_string(value: Value) -> PagedString:
    if not value.kind.is_string:
        raise CommandError(WRONG_TYPE)
    return PagedString(value)


def check_length(size: int, limit: int = MAX_STRING_BYTES) -> None:
    """Raise `CommandError` if a string of `size` bytes would exceed `limit`."""
    if size > limit:
        is_valid_in_redis = size <= MAX_STORED_BYTES
        raise LimitError(TOO_LONG, WITH_ABORTING_LIMITS) if is_valid_in_redis else CommandError(TOO_LONG)


def _is_same_value(value: Value, other: object) -> bool:
    """Return whether two objects are one stored value. Loading a value's rows can evict its key from the
    cache, and the same command then decodes it a second time.
    """
    return value is other or (
        isinstance(other, Value) and 0 != value.rows.collection_id == other.rows.collection_id
    )
