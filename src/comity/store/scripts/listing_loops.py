"""What one request remembers between its listings, so that each page of a loop costs only what it visits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter

from msgspec.structs import replace
from sortedcontainers import SortedList
from xxhash import xxh3_64, xxh3_64_digest

from comity.store.commands.keys import scan_options
from comity.store.compat.cursors import parse_cursor
from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.errors import CommandError
from comity.store.scripts.effects import Read
from comity.store.scripts.listings import Listing, as_read, selector

Walk = Iterable[tuple[bytes, Cell]]


class Page:
    """The underlying keys that match one SCAN, collected while that command walks them."""

    def __init__(self, args: list[bytes], short_cursors: bool, now_ms: int) -> None:
        """Raise `CommandError` if the command is invalid."""
        options = scan_options(args, short_cursors)
        self._is_short = options.cursor.is_short
        self.listing = Listing(options.pattern, now_ms, options.type_name, options.cursor.position)
        self._selects = selector(self.listing)
        self.places: list[bytes] = []
        """The hash and name of each key. The last ones may lie after the page."""
        self.is_complete = True
        """False if the pattern was too expensive for one of the keys."""

    def watch(self, walk: Walk) -> Iterator[tuple[bytes, Cell]]:
        """Pass a walk through."""
        selects = self._selects
        for each in walk:
            try:
                if selects(*each):
                    self.places.append(each[0])
            except CommandError:
                self.is_complete = False
            yield each

    def end(self, reply: bytes) -> int:
        """Return the position after the page with this reply, or 0 if it is the last."""
        return parse_cursor(reply.split(b"\r\n", 3)[2], self._is_short).position


class ListingLoop:
    """The state of an overlay's listings. It relies on the overlay only ever adding reads and writes."""

    def __init__(self) -> None:
        self.page: Page | None = None
        """The SCAN that is running, if it is recorded."""
        self.checked_at: tuple[int, int] | None = None
        """The underlying log index and time at which all reads were last found current."""
        self._written = SortedList()
        self._read_count = self._write_count = 0
        self._unfinished: dict[Listing, tuple[int, Read, xxh3_64]] = {}
        """By its next page: where an iteration began, and its read and digest so far."""

    def new_keys(self, reads: dict[bytes, Read], dirty: dict[bytes, Cell]) -> list[bytes]:
        """Return the keys that were first read or written since the last call."""
        found = [*_after(self._read_count, reads), *_after(self._write_count, dirty)]
        self._read_count, self._write_count = len(reads), len(dirty)
        return found

    def walk(self, dirty: dict[bytes, Cell], below: Walk, position: int) -> Iterator[tuple[bytes, Cell]]:
        """Return the walk `below`, which starts at `position`, as the writes in `dirty` have changed it."""
        if self.page is not None:
            below = self.page.watch(below)
        if not dirty:
            return iter(below)
        if len(dirty) > len(self._written):
            self._written.update([xxh3_64_digest(key) + key for key in _after(len(self._written), dirty)])
        places = self._written.irange(position.to_bytes(HASH_BYTES, "big"))
        return _overlaid(((place, dirty[place[HASH_BYTES:]]) for place in places), below)

    def record(self, page: Page, end: int, reads: dict[Read, None]) -> None:
        """Add a page to `reads`. Consecutive pages become one read, which a replica validates in one walk."""
        start, earlier, digest = self._unfinished.pop(page.listing, (page.listing.start, None, xxh3_64()))
        if earlier is not None:
            reads.pop(earlier, None)
        limit = end.to_bytes(HASH_BYTES, "big")
        for place in page.places:
            if not end or place < limit:
                digest.update(place)
        read = as_read(replace(page.listing, start=start, end=end), digest.intdigest())
        reads[read] = None
        if end:
            self._unfinished[replace(page.listing, start=end)] = start, read, digest


def _after(count: int, keys: dict[bytes, Read] | dict[bytes, Cell]) -> Iterator[bytes]:
    """Return all but the first `count` keys, without passing those."""
    return islice(reversed(keys), len(keys) - count)


def _overlaid(above: Walk, below: Walk) -> Iterator[tuple[bytes, Cell]]:
    previous = b""
    for place, cell in merge(above, below, key=itemgetter(0)):  # Of two equal places, `above` comes first.
        if place != previous and cell[0] is not None:
            yield place, cell
        previous = place
