"""Linearizable reads on a follower, which obtains a read index from the leader."""

from collections.abc import Callable

from comity.replica.core import NEVER
from comity.replica.effects import REASON_NO_LEADER, NodeId, ReadAt, Refused, Reply, RequestId
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.messages import ReadIndex

MAX_READ_TIMEOUT_NS = 5_000_000_000
"""The upper bound of the adaptive timeout of a ReadIndex request. It matches the default client deadline; the
node retries reads that clients still wait for.
"""


class ReadIndexClient:
    """Batches a follower's reads into ReadIndex requests, with at most one request in flight."""

    def __init__(
        self,
        disk: DurabilityTracker,
        request_type: Callable[..., ReadIndex],
        number: int,
        retry_ns: int,
        min_timeout_ns: int,
    ) -> None:
        self.disk = disk
        self.request_type = request_type
        """The protocol's subclass of `ReadIndex`."""
        self.batch_id = number
        """The ID of the latest batch. It starts at a random value, so that a late reply to a request from
        before a restart is not mistaken for a current one.
        """
        self.first_retry_ns, self.min_timeout_ns = retry_ns, min_timeout_ns
        self.waiting_reads: list[RequestId] = []
        """The reads for the next ReadIndex request."""
        self.inflight: list[RequestId] = []
        """The reads covered by the ReadIndex request in flight."""
        self.sent_ns = 0
        """The time at which the ReadIndex request in flight was first sent."""
        self.interval_ns = 0
        """The current delay between resends of the request in flight."""
        self.retry_ns = self.expiry_ns = NEVER
        """The times at which the ReadIndex request in flight is resent, and at which its reads are
        rejected.
        """
        self.timeout_ns = min_timeout_ns
        """The time to wait for a ReadIndex reply before rejecting its reads. It adapts to the round-trip
        time.
        """

    def send_batch(self, now_ns: int, term: int, leader: NodeId) -> None:
        """Send a ReadIndex for the waiting reads, unless one is already in flight."""
        if self.waiting_reads and not self.inflight:
            self.inflight, self.waiting_reads = self.waiting_reads, []
            self.batch_id += 1
            self.sent_ns, self.interval_ns = now_ns, self.first_retry_ns
            self.expiry_ns = now_ns + self.timeout_ns
            self._send(now_ns, term, leader)

    def _send(self, now_ns: int, term: int, leader: NodeId) -> None:
        self.retry_ns = min(now_ns + self.interval_ns, self.expiry_ns)
        self.disk.send(leader, self.request_type(term, self.batch_id))

    def on_timer(self, now_ns: int, term: int, leader: NodeId) -> None:
        """Resend the request with exponential backoff, or reject its reads once it has timed out.

        A resend keeps the batch ID, so a reply to any copy counts. The host retries rejected reads.
        """
        if now_ns >= self.expiry_ns:
            # The leader may just be far away, so give the next batch more time.
            self.set_timeout(2 * self.timeout_ns)
            self.reject_all("the leader is not responding")
        elif now_ns >= self.retry_ns:
            self.interval_ns *= 2
            self._send(now_ns, term, leader)

    def set_timeout(self, wait_ns: int) -> None:
        """Set the batch timeout, clamped to its limits.

        Safety does not depend on it: replies are matched by batch ID, and elections detect a dead leader.
        """
        self.timeout_ns = max(self.min_timeout_ns, min(wait_ns, MAX_READ_TIMEOUT_NS))

    def on_reply(self, now_ns: int, index: int) -> None:
        """Complete the in-flight reads at the read index that the leader returned."""
        self.set_timeout(2 * (now_ns - self.sent_ns))
        outcome = ReadAt(index)
        for request in self.inflight:
            self.disk.effects.reply.append(Reply(request, outcome))
        self.inflight, self.retry_ns, self.expiry_ns = [], NEVER, NEVER

    def drain(self) -> list[RequestId]:
        """Remove and return all in-flight and waiting reads."""
        taken = [*self.inflight, *self.waiting_reads]
        self.inflight, self.waiting_reads, self.retry_ns, self.expiry_ns = [], [], NEVER, NEVER
        return taken

    def reject_all(self, detail: str) -> None:
        """Reject all in-flight and waiting reads for lack of a leader."""
        for request in self.drain():
            self.disk.effects.reply.append(Reply(request, Refused(REASON_NO_LEADER, detail)))
