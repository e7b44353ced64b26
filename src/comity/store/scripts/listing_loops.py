"""What one request remembers between its listings, so that each page of a loop costs only what it visits."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from operator import itemgetter

from msgspec.structs import replace
from sortedcontainers import SortedList
from xxhash import xxh3_64, xxh3_64_digest

from comity.store.commands.keys import FIRST_SCAN_COUNT, scan_options
from comity.store.compat.cursors import parse_cursor
from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.errors import CommandError, LimitError
from comity.store.scripts.effects import Read
from comity.store.scripts.listings import Listing, as_read, listing_of, selector, stamp_of
from comity.store.state.context import CommandContext
from comity.store.state.name_filter import NameFilter

MIN_CHUNK_KEYS, MAX_CHUNK_KEYS = 16, 512
"""How many underlying keys are read at a time. The number doubles while a loop resumes where it ended."""
MAX_CHUNK_BYTES = 1 << 20
"""A chunk also ends once its values have this size."""
KEYS_PER_SLICE = 2000
"""A command that visits more keys than this does so in slices."""

Walk = Iterable[tuple[bytes, Cell]]


class Page:
    """The underlying keys that match one SCAN or KEYS, collected while that command walks them."""

    def __init__(self, args: list[bytes], short_cursors: bool, now_ms: int, order: int | None = None) -> None:
        """Raise `CommandError` if the command is invalid."""
        self.is_short: bool | None = None
        """Whether the reply has a short cursor, or None if it has no cursor."""
        if args[0].upper() == b"SCAN":
            options = scan_options(args, short_cursors, order)
            self.is_short = options.cursor.is_short
            self.listing = Listing(options.pattern, now_ms, options.type_name, options.cursor.position)
        else:
            self.listing = listing_of(args, now_ms)
        self.places: list[bytes] = []
        """The hash and name of each key. The last ones may lie after the page."""
        self.stamps: set[int] = set()
        """The `stamp_of` the underlying keys, whenever some of them were read."""
        self.is_complete = True
        """False if the pattern was too expensive for one of the keys."""

    def end(self, reply: bytes) -> int:
        """Return the position after the page with this reply, or 0 if it is the last."""
        return (
            0 if self.is_short is None else parse_cursor(reply.split(b"\r\n", 3)[2], self.is_short).position
        )


class _Chunk:
    """Consecutive keys of the underlying state. Unlike a walk, it stays usable when that state changes."""

    def __init__(self, below: CommandContext, start: bytes, max_keys: int) -> None:
        self.index, self.start, self.max_keys = below.index, start, max_keys
        self.key_set = below.key_set()
        self.entries: list[tuple[bytes, Cell]] = []
        self.following = b""
        """Where the next chunk starts, or empty if this is the last."""
        room = MAX_CHUNK_BYTES
        for entry in below.walk(int.from_bytes(start[:HASH_BYTES], "big")):
            if entry[0] >= start:
                if not max_keys or room < 0:
                    self.following = entry[0]
                    break
                self.entries.append(entry)
                max_keys, room = max_keys - 1, room - len(entry[1][0])
        self._selection: tuple[tuple[bytes | None, bytes], list[bytes] | None] | None = None

    def has(self, place: bytes) -> bool:
        """Return whether a place lies in the range of the chunk."""
        return self.start <= place and (not self.following or place < self.following)

    def selected(self, listing: Listing) -> list[bytes] | None:
        """Return the places that match a listing, or None if its pattern is too expensive for one."""
        query = listing.pattern, listing.type_name
        if self._selection is None or self._selection[0] != query:
            try:
                selects, cells = selector(listing), dict(self.entries)
                named = NameFilter(listing.pattern or b"").select([*cells])
                self._selection = query, [place for place in named if selects(place, cells[place])]
            except CommandError:
                self._selection = query, None
        return self._selection[1]


class ListingLoop:
    """The state of an overlay's listings. It relies on the overlay only ever adding reads and writes."""

    def __init__(self) -> None:
        self.page: Page | None = None
        """The SCAN or KEYS that is running, if it is recorded."""
        self._chunk: _Chunk | None = None
        self.checked_at: tuple[int, int] | None = None
        """The underlying log index and time at which all reads were last found current."""
        self._written = SortedList()
        self._read_count = self._write_count = 0
        self._unfinished: dict[Listing, tuple[int, Read, xxh3_64, set[int]]] = {}
        """By its next page: where an iteration began, and its read, digest and stamps so far."""

    def new_keys(self, reads: dict[bytes, Read], dirty: dict[bytes, Cell]) -> list[bytes]:
        """Return the keys that were first read or written since the last call."""
        found = [*_after(self._read_count, reads), *_after(self._write_count, dirty)]
        self._read_count, self._write_count = len(reads), len(dirty)
        return found

    def with_larger_count(self, args: list[bytes], page: Page) -> list[bytes]:
        """Return a SCAN command, with the default COUNT of a first page if it continues an iteration of this
        request. The request is likely to visit those keys anyway, and each page costs as much as 20 keys.
        """
        if page.listing in self._unfinished and b"COUNT" not in map(bytes.upper, args[2::2]):
            return [*args, b"COUNT", b"%d" % FIRST_SCAN_COUNT]
        return args

    def _parts(
        self, page: Page, below: CommandContext, start: bytes, end_slice: Callable[[], bytes]
    ) -> Iterator[Walk]:
        """Yield the underlying keys from `start` on, and add those that match to `page`."""
        visited = 0
        while start:
            chunk = self._chunk
            if chunk is not None and chunk.following == start:
                before, chunk = chunk, _Chunk(below, start, min(2 * chunk.max_keys, MAX_CHUNK_KEYS))
                if before.index == chunk.index:  # The next cursor may lie in the gap between them.
                    chunk.start = before.entries[-1][0] + b"\0"
            elif chunk is None or chunk.index != below.index or not chunk.has(start):
                chunk = _Chunk(below, start, MIN_CHUNK_KEYS)
            self._chunk, entries = chunk, chunk.entries
            page.stamps.add(stamp_of(chunk.key_set, page.listing))
            if (selected := chunk.selected(page.listing)) is None:
                page.is_complete = False
            else:
                page.places += selected[bisect_left(selected, start) :]
            yield entries[bisect_left(entries, start, key=itemgetter(0)) :]
            start, visited = chunk.following, visited + len(entries)
            if start and visited >= KEYS_PER_SLICE:
                visited = 0
                if error := end_slice():
                    raise LimitError(error[1:-2])

    def walk(
        self,
        dirty: dict[bytes, Cell],
        underlying: CommandContext | None,
        position: int,
        end_slice: Callable[[], bytes],
    ) -> Iterator[tuple[bytes, Cell]]:
        """Walk the keys of `underlying` from `position` on, as the writes in `dirty` have changed them."""
        start = position.to_bytes(HASH_BYTES, "big")
        below: Walk = ()
        if underlying is not None and self.page is not None:
            below = chain.from_iterable(self._parts(self.page, underlying, start, end_slice))
        elif underlying is not None:
            below = underlying.walk(position)
        if not dirty:
            return iter(below)
        if len(dirty) > len(self._written):
            self._written.update([xxh3_64_digest(key) + key for key in _after(len(self._written), dirty)])
        return _overlaid(self._written.irange(start), dirty, below)

    def record(self, page: Page, end: int, reads: dict[Read, None], with_stamp: bool) -> None:
        """Add a page to `reads`. Consecutive pages become one read, which a replica validates in one walk."""
        first = page.listing.start, None, xxh3_64(), page.stamps
        start, earlier, digest, stamps = self._unfinished.pop(page.listing, first)
        stamps |= page.stamps
        stamp = min(stamps) if with_stamp and len(stamps) == 1 else 0
        if earlier is not None:
            reads.pop(earlier, None)
        limit = end.to_bytes(HASH_BYTES, "big")
        digest.update(b"".join(page.places[: bisect_left(page.places, limit)] if end else page.places))
        read = as_read(replace(page.listing, start=start, end=end), digest.intdigest(), stamp)
        reads[read] = None
        if end:
            self._unfinished[replace(page.listing, start=end)] = start, read, digest, stamps


def _after(count: int, keys: dict[bytes, Read] | dict[bytes, Cell]) -> Iterator[bytes]:
    """Return all but the first `count` keys, without passing those."""
    return islice(reversed(keys), len(keys) - count)


def _overlaid(
    written: Iterator[bytes], dirty: dict[bytes, Cell], below: Walk
) -> Iterator[tuple[bytes, Cell]]:
    """Merge a walk with the cells of `dirty`, whose places `written` yields in order."""
    own = next(written, None)
    for entry in below:
        is_replaced = False
        while own is not None and own <= entry[0]:
            if (cell := dirty[own[HASH_BYTES:]])[0] is not None:
                yield own, cell
            is_replaced, own = own == entry[0], next(written, None)
        if not is_replaced:
            yield entry
    while own is not None:
        if (cell := dirty[own[HASH_BYTES:]])[0] is not None:
            yield own, cell
        own = next(written, None)
