"""A scalable Bloom filter: a series of plain ones, called layers, of which the last takes new items.

See Almeida et al., "Scalable Bloom Filters", 2007. An item's bits come from two hashes, as in Kirsch and
Mitzenmacher, "Less Hashing, Same Performance", 2006. The value's metadata is its encoded `Header`, and its
tree holds the bits of all layers, one after the other, as `values.pages`.
"""

from itertools import count, islice

from comity.store.errors import LimitError
from comity.store.limits import COPY_COST_DIVISOR
from comity.store.state.context import CommandContext
from comity.store.types.bloom_filters.header import (
    MAX_FILTER_BYTES,
    MAX_LAYERS,
    MIN_ERROR_RATE,
    NON_SCALING,
    PAGE_BYTES,
    TIGHTENING_RATIO,
    Header,
    Layer,
    decode_header,
    new_layer,
)
from comity.store.types.strings.hyperloglogs import murmur
from comity.store.values.pages import Pages
from comity.store.values.value import BLOOM_FILTER, Value

MAX_LEADERLESS_BYTES = 8 << 20
"""The size limit of a filter in a leaderless keyspace, where each write replicates the whole value. It is
checked in advance, so that a filter does not reach the limit of a register as its pages fill.
"""
MAX_PROBES = 1_500_000
"""The most bits that one command may test and set."""
HASHED_BYTES_PER_VISIT = 8
"""Hashing this many bytes counts as scanning one key, towards a log entry's work limit. So does a probe."""

_PAGE_BITS = 8 * PAGE_BYTES
_SEED = 0xC6A4A7935BD1E995
_WORD = (1 << 64) - 1

TOO_MANY_PROBES = b"ERR the items need more than %d bit tests; send fewer at a time" % MAX_PROBES
ERROR_RATE_TOO_LOW = b"ERR the error rate of a sub-filter would be below %g" % MIN_ERROR_RATE
TOO_MANY_LAYERS = b"ERR the Bloom filter would have more than %d sub-filters" % MAX_LAYERS


def size_limit(ctx: CommandContext) -> int:
    """Return the size of the largest filter that a keyspace can hold."""
    return MAX_FILTER_BYTES if ctx.rows.max_inline_entries else MAX_LEADERLESS_BYTES


class BloomFilter:
    """A filter as one command sees it. Nothing is stored before `save`."""

    def __init__(self, ctx: CommandContext, header: Header, value: Value | None = None) -> None:
        self._ctx = ctx
        self.header = header
        self.pages = Pages(None if value is None else value.trees[0], PAGE_BYTES)
        self._is_new = value is None
        self._end_bit = 8 * header.size_bytes
        self._probes = self._hashed_bytes = 0

    @classmethod
    def of(cls, ctx: CommandContext, value: Value) -> BloomFilter:
        """Return the filter that a value holds."""
        return cls(ctx, decode_header(value.metadata), value)

    def __contains__(self, item: bytes) -> bool:
        return self._has(*self._hash(item))

    def add(self, item: bytes) -> bool | None:
        """Add an item, and return whether it is new, or None if a non-scaling filter has no room for it.

        Raise `LimitError` if the filter cannot grow.
        """
        first, step = self._hash(item)
        if self._has(first, step):
            return False
        layers = self.header.layers
        last = layers[-1]
        if last.items >= last.capacity:
            if self.header.options == NON_SCALING:
                return None
            self.add_layer(last.capacity * self.header.expansion, last.error_rate * TIGHTENING_RATIO)
            last = layers[-1]
        bits, items, error_rate, bits_per_item, hashes, capacity = last
        start = self._end_bit - bits
        self.pages.set_bits([start + (each & _WORD) % bits for each in islice(count(first, step), hashes)])
        self._probes += hashes
        layers[-1] = Layer(bits, items + 1, error_rate, bits_per_item, hashes, capacity)
        return True

    def add_layer(self, capacity: int, error_rate: float) -> None:
        """Append an empty layer, or raise `LimitError`."""
        if error_rate < MIN_ERROR_RATE:
            raise LimitError(ERROR_RATE_TOO_LOW)
        if len(self.header.layers) >= MAX_LAYERS:
            raise LimitError(TOO_MANY_LAYERS)
        self.header.layers.append(new_layer(capacity, error_rate))
        self._end_bit = 8 * self.header.size_bytes
        self.check_size()

    def check_size(self) -> None:
        """Raise `LimitError` if the filter is too large for its keyspace."""
        if self.header.size_bytes > (limit := size_limit(self._ctx)):
            raise LimitError(b"ERR the Bloom filter would be larger than %d bytes" % limit)

    def _hash(self, item: bytes) -> tuple[int, int]:
        """Return the first of an item's hashes, and the difference between consecutive ones."""
        if self._probes > MAX_PROBES:
            raise LimitError(TOO_MANY_PROBES)
        self._hashed_bytes += len(item) + HASHED_BYTES_PER_VISIT
        first = murmur(item, _SEED)
        return first, murmur(item, first)

    def _has(self, first: int, step: int) -> bool:
        pages, start = self.pages, self._end_bit
        for bits, _, _, _, hashes, _ in reversed(self.header.layers):
            start -= bits
            found = True
            for number in range(hashes):
                position = start + (first + number * step & _WORD) % bits
                page, offset = pages[position // _PAGE_BITS], (position >> 3) % PAGE_BYTES
                if offset >= len(page) or not page[offset] >> (position & 7) & 1:
                    found = False
                    # In a cross-shard request, an empty page may be one that has not been fetched yet. Going
                    # on finds all such pages in one attempt.
                    if page:
                        break
            self._probes += number + 1
            if found:
                return True
        return False

    def charge_work(self) -> None:
        """Count the work so far towards the log entry's limits, or raise `CommandError`."""
        self._ctx.charge_visits(self._probes + self._hashed_bytes // HASHED_BYTES_PER_VISIT)
        if self.pages.changed:
            self._ctx.charge_bytes(sum(map(len, self.pages.changed.values())) // COPY_COST_DIVISOR)

    def save(self, key: bytes) -> None:
        """Count the work, and store the filter if it is new or has changed."""
        self.charge_work()
        if self._is_new or self.pages.changed:
            self._ctx.save(key, self.write_to(self._ctx.for_update(key, BLOOM_FILTER)))

    def write_to(self, value: Value) -> Value:
        """Apply the changes to a writable value, and return it."""
        self.pages.write_to(value.trees[0])
        value.metadata = self.header.encode()
        return value
