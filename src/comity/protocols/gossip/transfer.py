"""The receiving side of a full state transfer, used when deltas are no longer logged (Almeida 2018, algorithm
2).

The receiver requests chunks in key hash order, and the sender sends ahead. A transfer survives
a crash of either side and can switch senders. Each chunk carries the sender's version vector, and the
complete state contains every write up to the pointwise minimum of those vectors (`start`).
But a late chunk may reflect writes that an early one does not, so an effect may be missing its
cause. The replica is therefore not ready until deltas have brought its vector up to `horizon`, the upper
bound of all chunks.
"""

from __future__ import annotations

from comity.protocols.gossip.clock import Clock
from comity.protocols.gossip.messages import Cells
from comity.protocols.gossip.records import Bookkeeping, Transfer
from comity.protocols.gossip.states import States
from comity.protocols.gossip.vectors import dominates, pointwise_max, pointwise_min
from comity.replica import NEVER, NodeId

HASH_SPACE_SIZE = 1 << 64
MAX_BACKOFF_FACTOR = 4


class IncomingState:
    """Applies the chunks of an incoming state transfer, and tracks its source and retry timer."""

    def __init__(self, metadata: Bookkeeping, states: States, clock: Clock, retry_ns: int) -> None:
        self.metadata = metadata
        self.clock = clock
        self.states = states
        self.retry_ns = self._min_retry_ns = retry_ns
        self.source: NodeId = 0
        """The peer from which the next chunk was requested, or 0."""
        self.deadline_ns = NEVER
        """When to request the chunk again, possibly from another peer."""

    @property
    def receiving(self) -> bool:
        """Whether chunks are still outstanding. No deltas are delivered meanwhile."""
        transfer = self.metadata.transfer
        return transfer is not None and transfer.cursor >= 0

    def begin(self, now_ns: int, *, wipe: bool) -> None:
        """Start or restart the transfer at the first key. With `wipe`, the received state replaces ours."""
        before = self.metadata.transfer
        # Chunks of an unfinished transfer remain in the state, so its horizon still applies.
        horizon = {} if wipe or before is None else before.horizon
        self.metadata.transfer = Transfer(0, None, horizon, wipe or (before is not None and before.wipe))
        self.source = 0
        self.deadline_ns, self.retry_ns = now_ns, self._min_retry_ns

    def on_timeout(self) -> None:
        """Wait longer for the rest of this transfer if a source has not answered, because it may be far."""
        if self.source:
            self.retry_ns = min(2 * self.retry_ns, MAX_BACKOFF_FACTOR * self._min_retry_ns)

    def expect_chunk_from(self, now_ns: int, source: NodeId) -> None:
        """Record that the next chunk is requested from `source`, and start the retry timer."""
        self.source = source
        self.deadline_ns = now_ns + self.retry_ns

    def cursor_for(self, peer: NodeId) -> int:
        """Return the key hash to request from `peer`, or -1 if no chunk is wanted from it."""
        transfer = self.metadata.transfer
        return transfer.cursor if transfer is not None and peer == self.source else -1

    def apply_chunk(self, part: Cells) -> str:
        """Merge a chunk and advance the cursor. Return why the chunk is invalid, or "" on success."""
        transfer, states = self.metadata.transfer, self.states
        vector = dict(part.vector)
        horizon = pointwise_max(vector, dict(part.horizon))
        if transfer is None or 0 < part.end <= part.start:
            return "malformed cells"
        if not self.clock.is_plausible(horizon, self.metadata.vector):
            return "writes ahead of time"
        try:
            for _, state in part.cells:
                states.semantics.check_seen(state, horizon)
            cells = {key: states.merge(None, state) for key, state in part.cells}
        except ValueError:
            return "illegible cell"
        if transfer.wipe:
            for key in states.keys_between(part.start, part.end or HASH_SPACE_SIZE):
                if key not in cells:
                    states.remove(key)
        for key, state in cells.items():
            states.store(key, state if transfer.wipe else states.merge(states.get(key), state))
            states.queue_if_collectable(key)
        transfer.start = vector if transfer.start is None else pointwise_min(transfer.start, vector)
        transfer.horizon = pointwise_max(transfer.horizon, horizon)
        transfer.cursor = part.end or -1
        return ""

    def complete(self) -> bool:
        """Return True if all chunks have arrived and every write that any of them reflects has been delivered
        here.
        """
        transfer = self.metadata.transfer
        return (
            transfer is not None and transfer.cursor < 0 and dominates(self.metadata.vector, transfer.horizon)
        )
