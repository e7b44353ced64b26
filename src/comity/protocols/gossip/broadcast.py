"""Causal broadcast of deltas (Almeida 2018; COPS, section 4).

The writes of a turn are published as one batch that names its dependencies. A batch is applied only after all
of them, and is buffered until then.
"""

from comity.protocols.gossip.clock import Clock
from comity.protocols.gossip.exchange import Exchange
from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.vectors import Counts, dominates
from comity.replica import NodeId


class CausalBroadcast:
    """Publishes this replica's writes, and delivers those of its peers in causal order."""

    def __init__(self, exchange: Exchange, clock: Clock) -> None:
        self.exchange, self.clock, self.report = exchange, clock, clock.report
        self.options, self.metadata = exchange.options, exchange.metadata
        self.vector, self.semantics = self.metadata.vector, exchange.states.semantics
        self.states, self.logs, self.buffer = exchange.states, exchange.logs, exchange.buffer
        self.deltas: dict[bytes, list[bytes]] = {}
        """The deltas of the current turn's local writes, by key."""
        self.deltas_bytes = 0
        self.vector_at_last_publish: Counts = {}
        """The version vector when the last local batch was published. Empty after a restart, so that the
        first batch lists all its dependencies.
        """

    # -- sending

    def write(self, now_ns: int, key: bytes, state: bytes | None, delta: bytes) -> None:
        """Apply a local delta, and queue it for publication at the end of the turn."""
        self.metadata.counter += 1
        self.states.store(key, self.semantics.absorb(state, delta))
        self.deltas.setdefault(key, []).append(delta)
        self.deltas_bytes += len(key) + len(delta)
        self.exchange.expedite_round(now_ns)

    def publish(self, now_ns: int) -> Batch:
        """Combine this turn's writes into one batch, append it to the delta log, and return it for
        sending.
        """
        metadata = self.metadata
        batch = Batch(
            metadata.origin,
            self.vector.get(metadata.origin, 0),
            metadata.counter,
            self.clock.time.pack(),
            self.dependencies(),
            [
                (key, self.semantics.join_all(some) if len(some) > 1 else some[0])
                for key, some in self.deltas.items()
            ],
        )
        self.deltas, self.deltas_bytes = {}, 0
        self.log_batch(now_ns, batch)
        self.vector_at_last_publish = dict(self.vector)
        return batch

    def dependencies(self) -> list[tuple[int, int]]:
        """Return the causal dependencies of the next local batch: the entries of our version vector, for
        other origins, that grew since our previous batch.
        """
        before, own = self.vector_at_last_publish, self.metadata.origin
        return [
            (origin, count)
            for origin, count in sorted(self.vector.items())
            if origin != own and count > before.get(origin, 0)
        ]

    def reset(self) -> None:
        """Forget all writes, delivered or not yet published, when the replica starts over."""
        self.deltas, self.deltas_bytes = {}, 0
        self.logs.forget_all()
        self.vector.clear()
        self.vector_at_last_publish = {}

    # -- delivering

    def on_batch(self, now_ns: int, sender: NodeId, batch: Batch) -> bool:
        """Deliver or stage a received batch and return True. Buffer it instead if its dependencies are
        missing, or drop it if it is invalid or old.
        """
        if batch.last <= self.vector.get(batch.origin, 0):
            self.report.count("duplicates")
        elif reason := self.batch_error(batch):
            self.report.drop(sender, batch, reason)
        elif not self.may_deliver(batch):
            exchange = self.exchange
            if exchange.incoming.stage_batch(now_ns, batch):
                return True
            exchange.retry_deadline_ns = min(exchange.retry_deadline_ns, now_ns + self.options.retry_ns)
            if not self.buffer.add(batch):
                self.report.count("overflows")
        else:
            return self.deliver(now_ns, sender, batch)
        return False

    def batch_error(self, batch: Batch) -> str:
        """Return why a correct replica cannot have sent `batch`, or "" if it is valid."""
        if (
            batch.origin < 1
            or not 0 < batch.last - batch.previous <= self.options.max_unanswered
            or not batch.deltas
            or len(dict(batch.deltas)) != len(batch.deltas)
        ):
            return "malformed batch"
        if batch.origin == self.metadata.origin:
            return "writes of ours that we never made"
        if batch.previous < self.vector.get(batch.origin, 0):
            return "batch that does not fit those before it"
        return ""

    def may_deliver(self, batch: Batch) -> bool:
        """Return True if the batch's causal dependencies are applied and no state transfer awaits chunks."""
        is_paused = self.exchange.incoming.pauses_delivery
        return not is_paused and self.is_next_from_origin(batch) and self.dependencies_delivered(batch)

    def is_next_from_origin(self, batch: Batch) -> bool:
        """Return True if `batch` directly follows the last batch delivered from the same origin replica.

        This is the causal delta-merging condition of delta-state CRDTs.
        """
        return self.vector.get(batch.origin, 0) == batch.previous

    def dependencies_delivered(self, batch: Batch) -> bool:
        """Return True if the batch's dependencies on other origins have been delivered (COPS)."""
        return dominates(self.vector, batch.after)

    def deliver(self, now_ns: int, sender: NodeId, batch: Batch) -> bool:
        """Apply a batch atomically. Return False, applying nothing, if any delta is invalid."""
        states = self.states
        seen = {**self.vector, batch.origin: batch.last}
        try:
            for _, delta in batch.deltas:
                self.semantics.check_seen(delta, seen)
        except ValueError:
            self.report.drop(sender, batch, "illegible delta")
            return False
        for key, delta in batch.deltas:
            states.apply(key, delta)
        rival = self.buffer.batch_after(batch.origin, batch.previous)
        if rival is not None:
            self.buffer.remove(rival)  # A different batch for the same counters can never be delivered now.
        self.clock.observe(batch.stamp)
        self.log_batch(now_ns, batch)
        return True

    def deliver_buffered(self, now_ns: int) -> None:
        """Deliver buffered batches until no more are deliverable."""
        buffer = self.buffer
        progress = buffer.count > 0
        while progress:
            progress = False
            for origin in sorted(buffer.by_origin):
                while (batch := buffer.batch_after(origin, self.vector.get(origin, 0))) is not None:
                    if not self.may_deliver(batch):
                        break
                    if self.states.disk.cells.full:
                        # This turn's storage budget is spent. No deliverable batch may stay buffered, so drop
                        # them all and let anti-entropy fetch them again.
                        buffer.clear()
                        break
                    buffer.remove(batch)
                    if not self.deliver(now_ns, origin, batch):
                        break
                    progress = True

    def stage_buffered(self, now_ns: int) -> None:
        """Stage the buffered batches that follow the staged state, until that is complete."""
        incoming, progress = self.exchange.incoming, True
        while progress and not incoming.complete() and not self.states.disk.cells.full:
            progress = False
            for origin in sorted(self.buffer.by_origin):
                batch = self.buffer.batch_after(origin, incoming.reached.get(origin, 0))
                if batch is not None and incoming.stage_batch(now_ns, batch):
                    self.buffer.remove(batch)
                    progress = True

    def log_batch(self, now_ns: int, batch: Batch) -> None:
        """Append an applied batch to its origin's delta log, and advance the version vector."""
        # A peer that is receiving the full state will need every delta since its transfer began.
        room = 4 if now_ns < self.exchange.sending_state_until_ns else 1
        self.logs.append(now_ns, batch, room * self.options.max_log_bytes)

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        metadata = self.metadata
        published, counter = self.vector.get(metadata.origin, 0), metadata.counter
        if published > counter or (metadata.joined and not self.deltas and published != counter):
            return f"the published counter {published} does not match the write counter {counter}"
        for batch in self.buffer.all_batches():
            if batch.previous < self.vector.get(batch.origin, 0) or self.may_deliver(batch):
                return f"the buffered batch of {batch.origin} after {batch.previous} is stale or deliverable"
        return self.logs.find_violation() or self.buffer.find_violation()
