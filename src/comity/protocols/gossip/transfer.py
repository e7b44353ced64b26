"""The receiving side of a full state transfer, used when deltas are no longer logged (Almeida 2018, algorithm
2).

The receiver requests chunks in key hash order, and the sender sends ahead. A transfer survives
a crash of either side and can switch senders. Each chunk carries the sender's version vector, and the
complete state contains every write up to the pointwise minimum of those vectors (`start`).
But a late chunk may reflect writes that an early one does not, so an effect may be missing its
cause. The transfer is therefore not complete until deltas have brought it up to `horizon`, the upper bound of
all chunks.

A replica that is serving puts the chunks and those deltas into `Staging`, so it keeps serving, and loses
nothing if the source vanishes. Any other replica writes them straight to its keys.
"""

from comity.protocols.gossip.clock import Clock
from comity.protocols.gossip.membership import Peer
from comity.protocols.gossip.messages import Batch, Cells
from comity.protocols.gossip.records import Bookkeeping, Transfer
from comity.protocols.gossip.salvage import RETIRED
from comity.protocols.gossip.staging import Staging
from comity.protocols.gossip.states import States
from comity.protocols.gossip.vectors import Counts, dominates, pointwise_max, pointwise_min
from comity.replica import NEVER, NodeId

HASH_SPACE_SIZE = 1 << 64
MAX_BACKOFF_FACTOR = 4
MAX_PATIENCE_NS = 30_000_000_000
"""The longest that a staged transfer without progress keeps the replica from fetching another state."""


class IncomingState:
    """Applies the chunks of an incoming state transfer, and tracks its source and retry timer."""

    def __init__(
        self, metadata: Bookkeeping, states: States, staging: Staging, clock: Clock, retry_ns: int
    ) -> None:
        self.metadata = metadata
        self.clock = clock
        self.states = states
        self.staging = staging
        self.retry_ns = self._min_retry_ns = retry_ns
        self.source: NodeId = 0
        """The peer from which the next chunk was requested, or 0."""
        self.deadline_ns = NEVER
        """When to request the chunk again, possibly from another peer."""
        self._progress_ns = self._round_trip_ns = 0
        """When the staged transfer last advanced, and how long its first step took."""
        self._patience_ns = 2 * retry_ns
        """How long a staged transfer may stall. It grows with the time invested, and with each failure."""

    def start(self, now_ns: int) -> None:
        """Resume the work that a restart interrupted."""
        self.staging.schedule(now_ns)
        self._progress_ns = now_ns
        if self.receiving:
            self.deadline_ns = now_ns

    @property
    def staged(self) -> Transfer | None:
        """The transfer in progress, if it is staged."""
        return self.staging.record.transfer

    @property
    def transfer(self) -> Transfer | None:
        """The transfer in progress, staged or not."""
        return self.metadata.transfer or self.staging.record.transfer

    @property
    def goal(self) -> Counts:
        """The writes that a source must have."""
        return self.staging.record.goal if self.staged else {}

    @property
    def reached(self) -> Counts:
        """The version vector of the local and the staged state together."""
        staged, vector = self.staged, self.metadata.vector
        return pointwise_max(vector, staged.start or {}) if staged and staged.cursor < 0 else vector

    @property
    def receiving(self) -> bool:
        """Whether chunks are still outstanding."""
        transfer = self.transfer
        return transfer is not None and transfer.cursor >= 0

    @property
    def pauses_delivery(self) -> bool:
        """Whether chunks are being written to the keys. No deltas are delivered meanwhile."""
        return self.metadata.transfer is not None and self.receiving

    def begin_staging(self, now_ns: int, goal: Counts) -> None:
        """Start a staged transfer of a state that has the writes `goal`."""
        record = self.staging.record
        record.transfer = Transfer(0, None, {}, wipe=False)
        record.goal = pointwise_max(goal, self.metadata.stable)
        self.staging.save()
        self._progress_ns, self._round_trip_ns = now_ns, 0
        self._request_first_chunk(now_ns)

    def begin(self, now_ns: int, *, wipe: bool) -> None:
        """Start or restart the transfer at the first key. With `wipe`, the received state replaces ours."""
        before = self.metadata.transfer
        # Chunks of an unfinished transfer remain in the state, so its horizon still applies.
        horizon = {} if wipe or before is None else before.horizon
        self.metadata.transfer = Transfer(0, None, horizon, wipe or (before is not None and before.wipe))
        self._request_first_chunk(now_ns)

    def _request_first_chunk(self, now_ns: int) -> None:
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
        transfer = self.transfer
        return transfer.cursor if transfer is not None and peer == self.source else -1

    def is_stale(self, part: Cells) -> bool:
        """Return True if a chunk could resurrect a key whose tombstone was collected.

        Nothing is collected during a staged transfer, so only what was stable at its start matters.
        """
        return not dominates(dict(part.vector), self.goal if self.staged else self.metadata.stable)

    def predates_salvage(self, part: Cells) -> bool:
        """Return True if a chunk is of a salvaged state, which may lack writes that earlier chunks had."""
        horizon = self.transfer.horizon if self.transfer else {}
        return any(0 < horizon.get(origin, 0) < RETIRED == count for origin, count in part.vector)

    def apply_chunk(self, now_ns: int, part: Cells) -> str:
        """Stage or merge a chunk, and advance the cursor. Return why it is invalid, or "" on success."""
        transfer, states = self.transfer, self.states
        vector = dict(part.vector)
        horizon = pointwise_max(vector, dict(part.horizon))
        if transfer is None or 0 < part.end <= part.start:
            return "malformed cells"
        if not self.clock.is_plausible(horizon, self.metadata.vector):
            return "writes ahead of time"
        try:
            for _, state in part.cells:
                states.semantics.check_seen(state, horizon)
        except ValueError:
            return "illegible cell"
        if transfer.wipe:
            for key in states.keys_between(part.start, part.end or HASH_SPACE_SIZE):
                states.remove(key)
        for key, state in part.cells:
            if self.staged:
                self.staging.add(key, state)
            else:
                states.apply(key, state)
                states.queue_if_collectable(key)
        transfer.start = vector if transfer.start is None else pointwise_min(transfer.start, vector)
        transfer.horizon = pointwise_max(transfer.horizon, horizon)
        transfer.cursor = part.end or -1
        if self.staged:
            self.staging.save()
            self._on_progress(now_ns)
        return ""

    def stage_batch(self, now_ns: int, batch: Batch) -> bool:
        """Stage a batch and return True, if it is valid and directly follows the staged state."""
        staged, reached = self.staged, self.reached
        if staged is None or staged.cursor >= 0:
            return False
        if reached.get(batch.origin, 0) != batch.previous or not dominates(reached, batch.after):
            return False
        seen = {**reached, batch.origin: batch.last}
        try:
            for _, delta in batch.deltas:
                self.states.semantics.check_seen(delta, seen)
        except ValueError:
            return False
        for key, delta in batch.deltas:
            self.staging.add(key, delta)
        staged.start = seen
        self.staging.save()
        self.clock.observe(batch.stamp)
        if batch.previous < staged.horizon.get(batch.origin, 0):
            self._on_progress(now_ns)
        return True

    def _on_progress(self, now_ns: int) -> None:
        self._round_trip_ns = self._round_trip_ns or now_ns - self._progress_ns
        self._patience_ns = min(self._patience_ns + now_ns - self._progress_ns, MAX_PATIENCE_NS)
        self._progress_ns = now_ns

    def give_up_if_stalled(self, now_ns: int, peer: Peer, *, behind: bool) -> None:
        """Discard a stalled staged transfer if `peer` cannot continue it, but has other writes for us.

        `behind` is whether it lacks the deltas that we pulled.
        """
        staged, reported, patience_ns = self.staged, peer.reported_vector, self._patience_ns
        if behind and peer.node == self.source and not self.receiving:
            # Only wait until this cannot be the answer to a pull from before the last chunk.
            patience_ns = min(patience_ns, self._min_retry_ns + 2 * self._round_trip_ns)
        if staged is None or now_ns < self._progress_ns + patience_ns:
            return
        if self.receiving:
            is_in_the_way = behind and not dominates(reported, self.goal)
        else:
            is_in_the_way = behind or not dominates(reported, staged.horizon)
        if is_in_the_way and not dominates(self.metadata.vector, reported):
            self.end_staging(now_ns, commit=False)
            self._patience_ns = min(2 * patience_ns, MAX_PATIENCE_NS)

    def end_staging(self, now_ns: int, *, commit: bool) -> None:
        """Commit or discard what is staged."""
        (self.staging.commit if commit else self.staging.discard)(now_ns)
        self.deadline_ns, self._patience_ns = NEVER, 2 * self._min_retry_ns

    def complete(self) -> bool:
        """Return True if all chunks have arrived, and so has every write that any of them reflects."""
        transfer = self.transfer
        return transfer is not None and transfer.cursor < 0 and dominates(self.reached, transfer.horizon)
