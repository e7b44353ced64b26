"""Catch-up between replicas at different heights, by sending the missing commit certificates."""

from collections import defaultdict, deque
from collections.abc import Callable

import msgspec

from comity.protocols.byzantine.block_store import BlockStore
from comity.protocols.byzantine.messages import Certificate, Proposal, Status, Vote, encode
from comity.protocols.byzantine.state_transfer import TERM
from comity.replica import Effects, EntryKind, NodeId, Send
from comity.replica.effects import BacklogRead
from comity.replica.logged.backlog import Backlog
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry
from comity.replica.pipeline import Pipeline

ConsensusMessage = Vote | Proposal | Certificate
MAX_HEIGHTS_AHEAD, MAX_BUFFERED_PER_PEER = 3, 8
"""How many heights ahead messages are buffered, and how many per peer."""
MAX_DECISIONS_PER_BATCH = 64
"""The maximum number of decisions per batch. The receiver verifies them all in one turn."""

_decode_certificate = msgspec.msgpack.Decoder(Certificate).decode


class DecisionLog:
    """Presents the decisions of a block store to a `Backlog`, as entries with encoded certificates."""

    def __init__(self, block_store: BlockStore) -> None:
        self._block_store = block_store

    @property
    def base(self) -> int:
        """The highest compacted height."""
        return self._block_store.base.height

    def term(self, index: int) -> int:
        """Return the term that all entries have, or -1 outside the block store."""
        return TERM if self.base <= index <= self._block_store.last_height else -1

    def slice(self, first: int, last: int, max_bytes: int) -> tuple[list[Entry], int]:
        """Return about `max_bytes` of the entries from `first` to `last`, and their total size."""
        entries, size_bytes = [], 0
        for height in range(first, last + 1):
            payload = encode(self._block_store.decision_at(height).certificate)
            entries.append(Entry(TERM, EntryKind.COMMAND, payload))
            if (size_bytes := size_bytes + len(payload)) >= max_bytes:
                break
        return entries, size_bytes


class CatchUp:
    """Sends decisions to lagging peers, requests them from peers ahead, and buffers early messages."""

    def __init__(
        self,
        block_store: BlockStore,
        effects: Callable[[], Effects],
        in_transit: Callable[[NodeId, int], bool],
    ) -> None:
        self.block_store, self.effects, self.in_transit = block_store, effects, in_transit
        self.options = block_store.charter.options
        self.early_messages: dict[NodeId, deque[ConsensusMessage]] = {}
        """Each peer's buffered messages for heights that this replica has not reached."""
        self._height_at_last_request: dict[NodeId, int] = {}
        """For each peer, our last decided height when we last asked it."""
        self._batches: defaultdict[NodeId, Pipeline[int]] = defaultdict(Pipeline)
        """The batches in flight to each peer, each with the height that follows it."""
        self._height_awaiting_read: dict[NodeId, int] = {}
        self.backlog = Backlog(DecisionLog(block_store), effects)
        """The decisions on disk, for peers that were away or have received a state transfer."""
        self.backlog.block_bytes = self.options.chunk_bytes

    def status(self) -> Status:
        """Return a message with this replica's next height, and the last one that it can no longer send."""
        return Status(self.block_store.last_height + 1, self.backlog.base)

    def buffer(self, peer: NodeId, message: ConsensusMessage) -> None:
        """Buffer a message for a later height, and request decisions if we appear to be behind."""
        near = message.height <= self.block_store.last_height + 1 + MAX_HEIGHTS_AHEAD
        if near:
            self.early_messages.setdefault(peer, deque(maxlen=MAX_BUFFERED_PER_PEER)).append(message)
        # With more than f peers ahead, at least one is honest.
        if not near or len(self.early_messages) > self.block_store.charter.max_faulty:
            self.request_decisions(peer)

    def pop_ready(self) -> tuple[NodeId, ConsensusMessage] | None:
        """Remove and return a buffered (peer, message) whose height has been reached, or None."""
        for peer, messages in self.early_messages.items():
            for at, message in enumerate(messages):
                if message.height <= self.block_store.last_height + 1:
                    del messages[at]
                    if not messages:
                        del self.early_messages[peer]
                    return peer, message
        return None

    def request_decisions(self, peer: NodeId) -> None:
        """Request missing decisions from `peer` by sending our status, at most once per height."""
        if self._height_at_last_request.get(peer) != self.block_store.last_height:
            self._height_at_last_request[peer] = self.block_store.last_height
            self.effects().send.append(Send(peer, self.status()))

    def send_decisions(self, now_ns: int, peer: NodeId, height: int, *, gone: bool) -> None:
        """Send `peer` the commit certificates from `height` on, in batches that each end with our status.

        Batches in flight are not repeated, and only the status is sent if that height is no longer stored. A
        peer that was removed from the group (`gone`) gets no blocks decided after its removal, and no status
        once a batch reaches them.
        """
        batches, recent_ns = self._batches[peer], now_ns - self.options.retry_ns // 2
        if not batches.acknowledge(now_ns, lambda end: end <= height):
            batches.restart_if_lost(lambda sent_ns: sent_ns > recent_ns or self.in_transit(peer, sent_ns))
        if height > (self.block_store.base.height if gone else self.backlog.base):
            self._send_batches(now_ns, peer, height, gone=gone)
        elif not batches:
            batches.on_sent(now_ns, height + 1)
            self.effects().send.append(Send(peer, self.status()))

    def on_backlog_read(self, now_ns: int, request: BacklogRead, page: Log | None) -> None:
        """Continue sending to a peer, now that the node has read its part of the backlog."""
        self.backlog.on_read(request, page)
        if (height := self._height_awaiting_read.pop(request.peer, 0)) > self.backlog.base:
            self._send_batches(now_ns, request.peer, height, gone=False)

    def _send_batches(self, now_ns: int, peer: NodeId, height: int, *, gone: bool) -> None:
        batches, send = self._batches[peer], self.effects().send
        while batches.has_room:
            first = end = max(height, batches.next_position(height))
            room, limit = self.options.chunk_bytes, first + MAX_DECISIONS_PER_BATCH
            while room > 0 and end < min(limit, self.block_store.last_height + 1):
                if gone and not self._was_replica(peer, end):
                    return
                if (certificate := self._certificate_for(peer, end)) is None:
                    break
                send.append(Send(peer, certificate))
                room, end = room - len(certificate.block), end + 1
            if end == first:
                return
            batches.on_sent(now_ns, end)
            send.append(Send(peer, self.status()))

    def _was_replica(self, peer: NodeId, height: int) -> bool:
        blocks = self.block_store
        before = blocks.decision_at(height - 1) if height - 1 > blocks.base.height else blocks.base
        return peer in before.charter.replicas

    def _certificate_for(self, peer: NodeId, height: int) -> Certificate | None:
        """Return the commit certificate at `height`, or None until it has been read from the backlog."""
        if height > self.block_store.base.height:
            self.backlog.free_page(peer)
            return self.block_store.decision_at(height).certificate
        if (page := self.backlog.page(peer, height)) is None:
            self._height_awaiting_read[peer] = height
            return None
        return _decode_certificate(page.entry(height).payload)
