"""The backlog: applied entries that a replica keeps on disk after they have left its log in memory.

It lets a follower or a backup continue after an absence, and keeps a slow snapshot from being outdated on
arrival. Losing it costs only a snapshot. This module decides what is kept, and the host does the I/O.

`Backlog` copies the entries into blocks for the storage engine. It serves Byzantine groups, and the transfers
of nodes without a disk. All others have a `SegmentBacklog`.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import NamedTuple, Protocol

import msgspec

from comity.replica.core import NEVER
from comity.replica.effects import BacklogRead, BacklogWrite, Effects, NodeId
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry

BLOCKS_PER_PAGE = 8
"""How many full blocks are read at once, and held in memory for one follower."""
SPAN_DIVISOR = 32
"""A span grows to the backlog's size divided by this, so that even a huge backlog has few spans."""


class Block(NamedTuple):
    """The entries in (base, last], which are stored and read together."""

    last: int
    base: int
    base_term: int
    entries: list[Entry]


class Span(NamedTuple):
    """The blocks with the entries in (base, last], which are deleted together."""

    base: int
    last: int
    last_term: int
    size_bytes: int


class Change(NamedTuple):
    """A write for the host. It adds blocks, and deletes those whose last index is in a range."""

    added: Sequence[Block]
    deleted: range
    summary: bytes | None
    """What `Backlog.recover` needs after this change. None if the backlog is then empty."""


_decode_entries = msgspec.msgpack.Decoder(list[Entry]).decode
_decode_spans = msgspec.msgpack.Decoder(list[tuple[int, int, int, int]]).decode


class Source(Protocol):
    """The part of a `Log` that a backlog uses."""

    @property
    def base(self) -> int: ...

    def term(self, index: int) -> int: ...

    def slice(self, first: int, last: int, max_bytes: int) -> tuple[list[Entry], int]: ...


def page_after(index: int, blocks: Iterable[tuple[int, int, bytes]]) -> Log | None:
    """Join stored (base, base term, entries). Return None unless they continue from `index` without a gap."""
    page = None
    for base, base_term, data in blocks:
        page = page or Log(base, base_term)
        if (base, base_term) != (page.last, page.last_term):
            return None
        for entry in _decode_entries(data):
            page.append(entry)
    return page if page and page.base <= index < page.last else None


class Backlog:
    """The entries from `base` to at least `log.base`. It stays empty unless the host sets its sizes."""

    def __init__(self, log: Source, effects: Callable[[], Effects]) -> None:
        self.log, self._effects = log, effects
        self.block_bytes = self.size_bytes = 0
        self.keep_bytes = 0
        """How much is kept even if no follower is known to need it."""
        self.max_bytes = 0
        """How much is kept at most. Invariant: keep_bytes <= max_bytes."""
        self._needed_after = NEVER
        self._spans: list[Span] = []
        self._changes: deque[Change] = deque()
        self._pages: dict[NodeId, Log] = {}
        self._reads: dict[NodeId, BacklogRead] = {}
        """The read in progress for each follower."""

    @property
    def base(self) -> int:
        """The index after which all entries are available, here or in the log."""
        spans, base = self._spans, self.log.base
        return spans[0].base if spans and spans[0].base < base <= spans[-1].last else base

    @property
    def oldest(self) -> int:
        """Like `base`, for a reader to which a snapshot is no substitute."""
        return self.base

    @property
    def needed_bytes(self) -> int:
        """The size of the part that followers are known to need."""
        return self.bytes_after(self._needed_after)

    def bytes_after(self, index: int) -> int:
        """Return the size of the spans that have an entry after `index`."""
        return sum(span.size_bytes for span in self._spans if span.last > index)

    def recover(self, summary: bytes | None, applied: int) -> None:
        """Adopt the stored blocks if their last entry is an applied one of the log. Delete all others."""
        spans = [Span(*each) for each in _decode_spans(summary)] if summary else []
        if spans and spans[-1].last <= applied and self.log.term(spans[-1].last) == spans[-1].last_term:
            self._spans = spans
            self.size_bytes = self.keep_bytes = self.max_bytes = self.bytes_after(0)
        self._record(deleted=range(self._spans[-1].last + 1 if self._spans else 0, NEVER))

    # -- writing

    def keep(self, after: int, last: int) -> None:
        """Prepare for the log's compaction up to `last`. Followers need the entries after `after`."""
        self.release(after)
        self.extend(last)

    def extend(self, last: int) -> None:
        """Store the entries up to `last`, which must be applied, as far as they are to be kept."""
        log, spans = self.log, self._spans
        if spans and spans[-1].last < log.base:
            self.clear()
        base = spans[-1].last if spans else max(log.base, 0 if self.keep_bytes else self._needed_after)
        added = []
        while base < last and self.max_bytes:
            entries, size_bytes = log.slice(base + 1, last, self.block_bytes)
            span = Span(base, base + len(entries), entries[-1].term, size_bytes)
            added.append(Block(span.last, base, log.term(base), entries))
            if spans and spans[-1].size_bytes + size_bytes <= self._span_bytes():
                earlier = spans.pop()
                span = span._replace(base=earlier.base, size_bytes=earlier.size_bytes + size_bytes)
            spans.append(span)
            self.size_bytes += size_bytes
            base = span.last
        deleted = self._drop_excess()
        if added or deleted:
            self._record([block for block in added if block.last not in deleted], deleted)

    def _span_bytes(self) -> int:
        return min(self.size_bytes, self.max_bytes) // SPAN_DIVISOR

    def release(self, index: int) -> None:
        """Note that no follower needs the entries up to `index`."""
        self._needed_after = index
        self.trim()

    def trim(self) -> None:
        """Delete the oldest entries beyond the size limits."""
        if deleted := self._drop_excess():
            self._record(deleted=deleted)

    def clear(self) -> None:
        """Delete all blocks."""
        self.retain_pages(())
        if self._spans:
            self._spans.clear()
            self.size_bytes = 0
            self._record(deleted=range(NEVER))

    def _drop_excess(self) -> range:
        """Forget the oldest spans beyond the size limits, and return the indexes of their entries."""
        spans, dropped = self._spans, []
        while spans and self.size_bytes > (
            self.max_bytes if spans[0].last > self._needed_after else self.keep_bytes
        ):
            dropped.append(spans.pop(0))
            self.size_bytes -= dropped[-1].size_bytes
        if dropped and not spans:
            self.retain_pages(())
        return range(dropped[0].base + 1, dropped[-1].last + 1) if dropped else range(0)

    def _record(self, added: Sequence[Block] = (), deleted: range = range(0)) -> None:
        if not self._changes:
            self._effects().snapshot.append(BacklogWrite())
        summary = msgspec.msgpack.encode(self._spans) if self._spans else None
        self._changes.append(Change(added, deleted, summary))

    def take_changes(self) -> deque[Change]:
        """Return the changes since the last call. The host must write them in order, before later reads."""
        changes, self._changes = self._changes, deque()
        return changes

    # -- reading

    def page(self, peer: NodeId, index: int) -> Log | None:
        """Return a part of the backlog that has the entry at `index`, or None until the host has read it."""
        if (page := self.loaded_page(peer, index)) is None and peer not in self._reads:
            self.free_page(peer)
            self._reads[peer] = BacklogRead(peer, index - 1, BLOCKS_PER_PAGE * self.block_bytes)
            self._effects().snapshot.append(self._reads[peer])
        return page

    def loaded_page(self, peer: NodeId, index: int) -> Log | None:
        """Return the page that is in memory for `peer`, if it has the entry at `index`."""
        page = self._pages.get(peer)
        return page if page is not None and page.base < index <= page.last else None

    def last_at_or_below(self, peer: NodeId, index: int, term: int) -> int:
        """Like `Log.last_at_or_below`, as far as the terms are known without a read."""
        page = self.loaded_page(peer, index)
        return index if page is None else page.last_at_or_below(index, term)

    def on_read(self, request: BacklogRead, page: Log | None) -> None:
        """Handle the page that the host has read. If a block is missing, give up the backlog."""
        if self._reads.get(request.peer) is not request:
            return
        del self._reads[request.peer]
        if page is not None:
            self._pages[request.peer] = page
        elif request.after >= self.base:
            self.clear()

    def free_page(self, peer: NodeId) -> None:
        """Free the page of one follower."""
        self._pages.pop(peer, None)

    def retain_pages(self, peers: Container[NodeId]) -> None:
        """Free the pages of all followers but `peers`, and ignore their reads in progress."""
        self._pages = {peer: page for peer, page in self._pages.items() if peer in peers}
        self._reads = {peer: read for peer, read in self._reads.items() if peer in peers}
