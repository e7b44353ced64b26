"""The backlog: entries that were compacted out of the log, and are kept on disk for followers that catch up.

Without it, a snapshot that takes longer than the log lasts would be outdated on arrival. This module keeps
the index and the limit, and asks the host for the I/O. All its entries are committed and applied, so losing
them costs only another snapshot. The backlog therefore needs no fsync, and does not survive a restart.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Container, Sequence
from operator import attrgetter
from typing import NamedTuple, Protocol

import msgspec

from comity.replica.effects import BacklogRead, BacklogWrite, Effects, NodeId
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry

BLOCKS_PER_PAGE = 8
"""How many blocks are read at once, and held in memory for one follower."""

_decode_entries = msgspec.msgpack.Decoder(list[Entry]).decode


class Block(NamedTuple):
    """A stored run of the entries in (base, last]. It is stored under `base`."""

    base: int
    base_term: int
    last: int
    size_bytes: int


class Source(Protocol):
    """The part of a `Log` that a backlog uses."""

    @property
    def base(self) -> int: ...

    def term(self, index: int) -> int: ...

    def slice(self, first: int, last: int, max_bytes: int) -> tuple[list[Entry], int]: ...


class Backlog:
    """The entries in (base, log.base]. It stays empty unless the host sets `max_bytes` and `block_bytes`."""

    def __init__(self, log: Source, effects: Callable[[], Effects]) -> None:
        self.log, self._effects = log, effects
        self.max_bytes = self.block_bytes = self.size_bytes = 0
        self.max_missed_bytes = 0
        """How much an absent follower may miss before a snapshot is the cheaper way. The host sets it."""
        self._blocks: list[Block] = []
        self._pages: dict[NodeId, Log] = {}
        self._reads: dict[NodeId, BacklogRead] = {}
        """The read in progress for each follower."""

    @property
    def base(self) -> int:
        """The index after which all entries are available, here or in the log."""
        blocks = self._blocks
        # An installed snapshot moves the start of the log, and leaves a gap.
        return blocks[0].base if blocks and blocks[-1].last == self.log.base else self.log.base

    def keep(self, after: int, last: int) -> None:
        """Store the entries in (after, last], before the log is compacted up to `last`. Drop earlier ones,
        and the oldest ones beyond `max_bytes`.
        """
        log = self.log
        self.release(max(after, self.base))
        added, base = [], max(after, log.base)
        while base < last and self.max_bytes:
            entries, size_bytes = log.slice(base + 1, last, self.block_bytes)
            added.append((base, entries))
            self._blocks.append(Block(base, log.term(base), base + len(entries), size_bytes))
            self.size_bytes += size_bytes
            base += len(entries)
        excess_bytes = self.size_bytes - self.max_bytes
        for block in self._blocks:
            if excess_bytes <= 0:
                break
            excess_bytes -= block.size_bytes
            after = block.last
        self.release(after)
        if added := [block for block in added if block[0] >= after]:
            self._effects().snapshot.append(BacklogWrite(added))

    def release(self, index: int) -> None:
        """Delete the blocks that have no entry after `index`."""
        blocks = self._blocks
        if count := self._position_after(index):
            deleted = range(blocks[0].base, blocks[count - 1].last)
            self._effects().snapshot.append(BacklogWrite((), deleted))
            self.size_bytes -= sum(block.size_bytes for block in blocks[:count])
            del blocks[:count]
        if not blocks:
            self.retain_pages(())

    def clear(self) -> None:
        """Delete all blocks."""
        if self._blocks:
            self.release(self._blocks[-1].last)

    def retain_pages(self, peers: Container[NodeId]) -> None:
        """Free the pages of all followers but `peers`, and ignore their reads in progress."""
        self._pages = {peer: page for peer, page in self._pages.items() if peer in peers}
        self._reads = {peer: read for peer, read in self._reads.items() if peer in peers}

    def bytes_after(self, index: int) -> int:
        """Return the size of the blocks that have an entry after `index`."""
        return sum(block.size_bytes for block in self._blocks[self._position_after(index) :])

    def _position_after(self, index: int) -> int:
        return bisect_right(self._blocks, index, key=attrgetter("last"))

    def page(self, peer: NodeId, index: int) -> Log | None:
        """Return a part of the backlog that has the entry at `index`, or None until the host has read it."""
        page = self._pages.get(peer)
        if page is not None and page.base < index <= page.last:
            return page
        if peer not in self._reads:
            self._pages.pop(peer, None)
            start, room, bases = self._position_after(index - 1), BLOCKS_PER_PAGE * self.block_bytes, []
            for block in self._blocks[start : start + BLOCKS_PER_PAGE]:
                if room > 0:
                    bases.append(block.base)
                    room -= block.size_bytes
            self._reads[peer] = BacklogRead(peer, bases, self._blocks[start].base_term)
            self._effects().snapshot.append(self._reads[peer])
        return None

    def on_read(self, request: BacklogRead, blocks: Sequence[bytes | None]) -> None:
        """Handle the blocks that the host has read. If one is missing, give up the backlog."""
        if self._reads.get(request.peer) is not request:
            return
        del self._reads[request.peer]
        page = self._pages[request.peer] = Log(request.bases[0], request.base_term)
        for data in blocks:
            if data is None:
                self.clear()
                return
            for entry in _decode_entries(data):
                page.append(entry)
