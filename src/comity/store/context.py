"""What commands work on: the keys of one group, at the time and index of the entry being applied."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from xxhash import xxh3_64_intdigest

from comity.formats.versions import READ
from comity.store.client_sessions import SessionTable
from comity.store.engines import Engine
from comity.store.errors import CommandError
from comity.store.expiry import ExpiryIndex
from comity.store.layout import ABSENT, FAMILY_FIELDS, Cell
from comity.store.limits import MAX_STRING_BYTES
from comity.store.ordered_index import OrderedIndex
from comity.store.txn_table import TxnTable
from comity.store.values.field_ttl import drop_due, next_due
from comity.store.values.value import HASH, Kind, Value, new_value
from comity.store.write_back_cache import WriteBackCache

WATCH_BUCKETS = 1024
"""Deletions are remembered for WATCH by hash bucket: a deletion of another key in the bucket of a watched
absent key aborts a transaction that need not have been, once in that many deletions."""

WRONG_TYPE = b"WRONGTYPE Operation against a key holding the wrong kind of value"

TOO_LONG = b"ERR string exceeds maximum allowed size (proto-max-bulk-len)"


TOO_MUCH_MADE = (
    b"TRYAGAIN commands sent at once would make too much data of too little: nothing was done; send this one "
    b"again, after the answers to those before it"
)

TOO_MUCH_AT_ONCE = b"ERR this would make more than %d bytes at once; do it in parts"

TOO_MANY_VISITED = (
    b"TRYAGAIN commands sent at once would look at too many keys or elements: nothing was done; send this "
    b"one again, by itself"
)

NOT_REMEMBERED = b"ERR what may differ between nodes is not remembered by CLIENT ONCE: send this by itself"

Counters = tuple[int, int, int]
"""(draw, made, visited) of a `CommandContext`."""


class CommandContext(WriteBackCache):
    """The keys of a group, as a command sees them.

    now_ms: the time, as stamped into the log, unix milliseconds; what expires at or before it does not
    exist. index: of the log entry being applied. protocol: 2 or 3, the RESP version of the reply; null
    and null_array: "nothing" in it. draw: differs between the random choices of one entry.
    keys: how many cells there are, expired ones included until they are reclaimed.
    sealed: see `Batch.version`.
    catalogue, catalogue_version: opaque, changed by one internal command; no client's command touches them.
    execute: carries out one command, for those that contain commands.
    left: how many bytes of answers to reads are still made; 0 and less where nobody wants any. made: bytes
    that the commands of the entry have made of almost nothing, see `ReplicatedLimits.made_per_entry`.
    visited: keys and elements that they have looked at. Every replica carries out all writes, and only some
    do the reads, which therefore have counters of their own (`reading`), unless all replicas need the answer
    (`once`).
    """

    __slots__ = (
        "arrived",
        "awaited",
        "buckets",
        "catalogue",
        "catalogue_version",
        "clients",
        "draw",
        "evicted",
        "execute",
        "expired",
        "expiry",
        "field_expiry",
        "flush_all",
        "format",
        "index",
        "keys",
        "keys_in",
        "ledger",
        "left",
        "limits",
        "made",
        "now_ms",
        "null",
        "null_array",
        "once",
        "order",
        "prefix",
        "protocol",
        "reading",
        "sealed",
        "try_out",
        "visited",
    )

    whole = True
    """Whether these are all keys of a group."""

    def __init__(self, engine: Engine, prefix: bytes, cache_bytes: int, clients: SessionTable) -> None:
        super().__init__(engine, prefix, cache_bytes)
        self.prefix = prefix
        self.clients = clients
        self.expiry = ExpiryIndex(engine, prefix)
        self.field_expiry = ExpiryIndex(engine, prefix, FAMILY_FIELDS)
        """The first field to expire of each hash."""
        self.buckets = [0] * WATCH_BUCKETS
        self.catalogue = b""
        self.catalogue_version = 0
        self.sealed = 0
        self.ledger = TxnTable()
        """Of transactions over several groups."""
        self.keys = 0
        self.now_ms = 0
        self.index = 0
        self.format = READ.newest
        """The cluster format of the entry being applied, see `Proposal.format`."""
        self.expired = self.evicted = 0
        """How many keys have gone for their time or their number, since this replica started."""
        self.draw = 0
        self.limits = clients.limits
        self.rows.allow(self.limits.node_entries)
        self.left = self.limits.answer_bytes
        self.made = 0
        self.visited = 0
        self.reading: Counters = (0, 0, 0)
        self.once = False
        self.order: OrderedIndex | None = None
        """The keys in their own order, where they are kept in it."""
        self.awaited: set[bytes] = set()
        """Keys for whose values clients of this node wait."""
        self.arrived: dict[bytes, None] = {}
        """Those of them to which something came."""
        self.protocol = 2
        self.null = b"$-1\r\n"
        self.null_array = b"*-1\r\n"
        self.execute: Callable[[CommandContext, list[bytes]], bytes]
        self.keys_in: Callable[[list[bytes]], list[bytes]]
        self.flush_all: Callable[[], None]
        self.try_out: Callable[[CommandContext, Sequence[list[bytes] | bytes], int, int], Any]
        """See `scripts.trial.try_out`."""

    def speak(self, protocol: int) -> None:
        """Reply in that RESP version from now on."""
        if protocol != self.protocol:
            self.protocol = protocol
            self.null = b"_\r\n" if protocol == 3 else b"$-1\r\n"
            self.null_array = b"_\r\n" if protocol == 3 else b"*-1\r\n"

    # -- reading

    def cell(self, key: bytes) -> Cell | None:
        """The cell of a key; None where it does not exist or is expired."""
        cell = self.dirty.get(key) or self.load(key)
        if cell[0] is None or 0 < cell[2] <= self.now_ms:
            return None
        return cell

    def string(self, key: bytes) -> Cell | None:
        """The cell of a key that may hold no other value than a string."""
        cell = self.dirty.get(key) or self.load(key)
        if cell[0] is None or 0 < cell[2] <= self.now_ms:
            return None
        if cell[0].__class__ is not bytes:
            raise CommandError(WRONG_TYPE)
        return cell

    def get(self, key: bytes) -> bytes | None:
        """The string at a key; None where it does not exist or is expired."""
        cell = self.dirty.get(key) or self.load(key)
        if 0 < cell[2] <= self.now_ms:
            return None
        data: bytes | None = cell[0]
        if data is not None and data.__class__ is not bytes:
            raise CommandError(WRONG_TYPE)
        return data

    def value(self, key: bytes, kind: Kind) -> Value | None:
        """What a key holds that may hold no other kind of value, to be read; None where it does not exist."""
        cell = self.dirty.get(key) or self.load(key)
        if cell[0] is None or 0 < cell[2] <= self.now_ms:
            return None
        if cell[0].__class__ is not Value or cell[0].kind is not kind:
            raise CommandError(WRONG_TYPE)
        value: Value = cell[0]
        return value

    def live(self, position: int = 0) -> Iterator[tuple[bytes, Cell]]:
        """(xxh3_64(key) || key, cell) of every key that exists, in hash order, from that hash on."""
        now_ms = self.now_ms
        for place, cell in self.walk(position):
            if not 0 < cell[2] <= now_ms:
                yield place, cell

    def make(self, size: int) -> None:
        """Raise `CommandError` where a command would make so many bytes, and that is too much: by itself, or
        after those that were made in this entry already. Before it has done anything."""
        if size > self.limits.answer_bytes:
            raise CommandError(TOO_MUCH_AT_ONCE % self.limits.answer_bytes)
        if self.made and self.made + size > self.limits.made_per_entry:
            raise CommandError(TOO_MUCH_MADE)
        self.made += size

    def visit(self, count: int) -> None:
        """Raise `CommandError` where too many keys or elements were looked at already to go on with so many.
        Before the command has done anything."""
        if self.visited >= self.limits.visited_per_entry:
            raise CommandError(TOO_MANY_VISITED)
        self.visited += count

    def survey(self, count: int) -> None:
        """The same for what may differ between nodes, and is no answer that all of them could remember."""
        if self.once:
            raise CommandError(NOT_REMEMBERED)
        self.visit(count)

    def begin(self) -> None:
        """A log entry, or a run of reads, begins: nothing was made yet."""
        self.draw = self.made = self.visited = 0
        self.reading = (1 << 40, 0, 0)

    def random_word(self) -> int:
        """A number below 2**64 that the entry and `draw` determine. For reads: not all replicas make them."""
        self.draw += 1
        return xxh3_64_intdigest(b"%d %d" % (self.index, self.draw))

    # -- writing

    def put(self, key: bytes, data: Any, expires_ms: int = 0) -> None:
        """Make the key hold this string, or value, and expire then (0: never). A time that has come deletes
        it."""
        if 0 < expires_ms <= self.now_ms:
            old = self._remove(key)
            if data.__class__ is not bytes and data is not old[0]:
                self.discard(data)
            self.buckets[xxh3_64_intdigest(key) % WATCH_BUCKETS] = self.index
            return
        old = self.store(key, (data, self.index, expires_ms))
        if self.order is not None and (old[0] is None or old[2] != expires_ms):
            self.order.put(key, expires_ms)
        if old[0] is None:
            self.keys += 1
        elif old[0].__class__ is not bytes and old[0] is not data:
            self._forgotten(key, old[0])
            if old[0].kind.may_be_empty:
                self.arrive(key)  # Who waits for entries of a stream is told that it is none any more.
        if data.__class__ is not bytes and old[0] is not data:
            if data.kind is HASH and data.facts:
                self.field_expiry.add(data.facts, key)
            self.arrive(key)
        if old[2] != expires_ms:
            if old[2]:
                self.expiry.remove(old[2], key)
            if expires_ms:
                self.expiry.add(expires_ms, key)

    def arrive(self, key: bytes) -> None:
        """Something came to a key for which a client may wait."""
        if key in self.awaited:
            self.arrived[key] = None

    def discard(self, value: Value) -> None:
        """A new value is not kept after all."""
        if value.rows.number:
            self.rows.forget(value.rows.number)

    def put_all(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """`put(key, value)` for each of them, in order, in less time."""
        dirty, index = self.dirty, self.index
        changes = self.changes
        grown = 0
        for key, data in zip(keys, values, strict=True):
            old = dirty.get(key)
            if changes.wanted:
                self.put(key, data)
                changes.did([b"SET", key, data])
            elif old is None or old[2] or old[0].__class__ is not bytes:
                self.put(key, data)
            else:
                dirty[key] = (data, index, 0)
                grown += len(data) - len(old[0])
        self.dirty_bytes += grown
        self.weight += grown

    def change(self, key: bytes, kind: Kind) -> Value:
        """What a key holds, to be changed and then kept; something new and empty where it does not exist."""
        value = self.value(key, kind)
        if value is None:
            self.delete(key)  # It may be one whose time has come.
            return new_value(kind, self.rows)
        if value.epoch != self.rows.epoch:
            value = value.owned()
        if kind is HASH and 0 < (value.facts or 0) <= self.now_ms:
            drop_due(value, self.now_ms, len(value.trees[2]))
            self.keep(key, value)
            return self.change(key, kind)
        return value

    def keep(self, key: bytes, value: Value) -> None:
        """Have the key hold what was changed; a value that nothing is left in goes."""
        old = self.dirty.get(key) or self.load(key)
        root = value.trees[0].root
        if not (root.values or root.keys or value.kind.may_be_empty):
            self._forgotten(key, value)
            self._remove(key, forgets=False)
            self.buckets[xxh3_64_intdigest(key) % WATCH_BUCKETS] = self.index
            return
        if value.kind is HASH and len(value.trees) > 1:
            self._expire_fields(key, value, next_due(value))
        if old[0] is value and old[1] == self.index:
            if self.changes.wanted:
                self.changes.touch(key, old, old)
            return  # As this entry kept it before; what it weighs is found out by the next one.
        self.store(key, (value, self.index, old[2]))
        if old[0] is None:
            self.keys += 1
            if self.order is not None:
                self.order.put(key, 0)
        size = value.weigh()
        self.dirty_bytes += size - value.size
        self.weight += value.weight - value.counted
        value.size, value.counted = size, value.weight

    def _expire_fields(self, key: bytes, value: Value, first_ms: int) -> None:
        """The first field of a hash expires then, 0 for none."""
        if first_ms != (value.facts or 0):
            if value.facts:
                self.field_expiry.remove(value.facts, key)
            if first_ms:
                self.field_expiry.add(first_ms, key)
            value.facts = first_ms

    def _forgotten(self, key: bytes, value: Value) -> None:
        """A value is no more."""
        if value.rows.number:
            self.rows.forget(value.rows.number)
        if value.kind is HASH and value.facts:
            self.field_expiry.remove(value.facts, key)

    def take(self, key: bytes) -> Cell:
        """Have a key hold nothing, so that what it held can be given to another; the cell."""
        cell = self._remove(key, forgets=False)
        if cell[0].__class__ is Value and cell[0].kind is HASH and cell[0].facts:
            self.field_expiry.remove(cell[0].facts, key)
        self.buckets[xxh3_64_intdigest(key) % WATCH_BUCKETS] = self.index
        return cell

    def _remove(self, key: bytes, forgets: bool = True) -> Cell:
        """Make the key hold nothing; the cell before."""
        old = self.dirty.get(key) or self.load(key)
        if old[0] is not None:
            if forgets and old[0].__class__ is not bytes:
                self._forgotten(key, old[0])
            self.keys -= 1
            if self.order is not None:
                self.order.remove(key)
            if old[0].__class__ is not bytes and old[0].kind.may_be_empty:
                self.arrive(key)  # Who waits for entries of a stream is told that it is gone.
            if old[2]:
                self.expiry.remove(old[2], key)
            self.store(key, ABSENT)
        return old

    def delete(self, key: bytes) -> bool:
        """Delete the key; whether it existed."""
        old = self._remove(key)
        if old[0] is None:
            return False
        self.buckets[xxh3_64_intdigest(key) % WATCH_BUCKETS] = self.index
        return not 0 < old[2] <= self.now_ms

    def reclaim(self, most: int) -> int:
        """Delete keys whose time has come, the earliest first; how many were."""
        for count in range(most):
            first = self.expiry.first()
            if first is None or first[0] > self.now_ms or self.ledger.blocks(first[1:], writes=True):
                return count
            self.delete(first[1])
            self.expired += 1
        return most

    def reclaim_fields(self, most: int) -> None:
        """Remove fields whose time has come, the earliest first."""
        while most > 0:
            first = self.field_expiry.first()
            if first is None or first[0] > self.now_ms or self.ledger.blocks(first[1:], writes=True):
                return
            value = (self.dirty.get(first[1]) or self.load(first[1]))[0].owned()
            most -= drop_due(value, self.now_ms, most)
            self.keep(first[1], value)

    def restart(self, engine: Engine) -> None:
        """Delete all keys: go on, empty, above an engine that holds none."""
        super().restart(engine)
        self.expiry = ExpiryIndex(engine, self.prefix)
        self.field_expiry = ExpiryIndex(engine, self.prefix, FAMILY_FIELDS)
        self.keys = 0
        if self.order is not None:
            self.order = OrderedIndex(self.rows)
        self.buckets = [self.index] * WATCH_BUCKETS

    def settle(self, engine: Engine) -> None:
        """What was handed over to be flushed is in this engine now, and nothing else."""
        self.engine = self.expiry.engine = self.field_expiry.engine = self.rows.engine = engine
        self.end_flush()
        self.expiry.end_flush()
        self.field_expiry.end_flush()

    # -- watching

    def version(self, key: bytes) -> tuple[int, int]:
        """What WATCH remembers of a key: (version, 0 where it does not exist; index of the last deletion
        that may have been of this key)."""
        cell = self.dirty.get(key) or self.load(key)
        deleted = self.buckets[xxh3_64_intdigest(key) % WATCH_BUCKETS]
        if cell[0] is None:
            return 0, deleted
        if 0 < cell[2] <= self.now_ms:
            return 0, max(deleted, cell[1])
        return cell[1], deleted

    def unchanged(self, key: bytes, version: int, deleted: int) -> bool:
        """Whether nothing happened to the key since `version` gave these two."""
        if version:
            cell = self.dirty.get(key) or self.load(key)
            return bool(cell[1] == version and cell[0] is not None and not 0 < cell[2] <= self.now_ms)
        return self.version(key) == (0, deleted)


def checked_length(size: int, most: int = MAX_STRING_BYTES) -> None:
    """Raise where a string would become longer than Redis allows."""
    if size > most:
        raise CommandError(TOO_LONG)
