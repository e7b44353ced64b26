"""Heartbeat rounds, by which a leader confirms that it still leads.

A round is a numbered heartbeat. Once a quorum acknowledges round n, the replica was still leader at some time
after sending it. That validates earlier reads (Ongaro's thesis 6.4), extends the lease (6.4.1), and satisfies
CheckQuorum (6.2).
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from comity.replica.core import NEVER
from comity.replica.effects import NodeId, ReadAt, Reply, RequestId, Send
from comity.replica.logged.messages import Heartbeat, ReadIndex, ReadIndexReply
from comity.replica.logged.progress import REPLICATE, Progress
from comity.replica.logged.replicator import Replicator

LONG_AGO_NS = -(1 << 62)
"""The timestamp of an event that has never happened."""

MAX_RECORDED_ROUNDS = 256
"""The number of recent rounds whose send times are kept."""


def next_aligned_ns(now_ns: int, interval_ns: int) -> int:
    """Return the next multiple of `interval_ns`. Aligned timers let all groups wake and send together."""
    return (now_ns // interval_ns + 1) * interval_ns


class HeartbeatRounds:
    """A leader's heartbeat rounds, the reads that wait for them, and the heartbeats that announce a new
    commit index.
    """

    def __init__(
        self,
        followers: Replicator,
        heartbeat: Callable[..., Heartbeat],
        reply: Callable[..., ReadIndexReply],
        notify_ns: int,
    ) -> None:
        self.followers = followers
        self.log, self.disk = followers.log, followers.disk
        self.heartbeat, self.reply = heartbeat, reply
        self.interval_ns = followers.options.heartbeat_ns
        self.commit_notice_delay_ns = notify_ns
        """The maximum delay before followers are sent a new commit index."""
        self.deadline_ns = self.commit_deadline_ns = NEVER
        """The times at which the next heartbeat and the next announcement of the commit index are due."""
        self.waiting_reads: list[RequestId] = []
        """Reads of this node that wait for the next round."""
        self.waiting_peer_reads: dict[NodeId, int] = {}
        """For each follower, the ID of its ReadIndex batch that waits for the next round."""
        self.had_reads = False
        """Whether a read has arrived since this flag was last cleared by the check that suspends heartbeats
        in idle groups.
        """
        self.begin(0)
        self.deadline_ns = NEVER

    def begin(self, now_ns: int) -> None:
        """Reset the rounds and start the heartbeat timer, on becoming leader."""
        self.round = self.confirmed_round = 0
        """The numbers of the latest round started and of the latest one that a quorum acknowledged, which is
        never higher.
        """
        self.round_sent_times_ns: deque[int] = deque(maxlen=MAX_RECORDED_ROUNDS)
        """The send times of the most recent rounds."""
        self.confirmed_ns = LONG_AGO_NS
        """The send time of the latest confirmed round."""
        self.last_quorum_check_ns = self.quorum_timeout_start_ns = now_ns
        """The time of the last `quorum_timed_out` call, and the time from which it measures the timeout."""
        self.read_round = self.read_index = 0
        """The round that will confirm `reads` and `peer_reads` (0 for none), and their read index."""
        self.reads: list[RequestId] = []
        """The reads of this node that wait for the round `read_round`."""
        self.peer_reads: dict[NodeId, int] = {}
        """For each follower, the ID of its ReadIndex batch that waits for the round `read_round`."""
        self.deadline_ns = next_aligned_ns(now_ns, self.interval_ns)

    def reject_peer_reads(self) -> None:
        """Reject the followers' pending ReadIndex requests, on losing leadership.

        The rejections carry the old term, which is already durable, so they need not wait for an fsync.
        """
        for node, number in (*self.peer_reads.items(), *self.waiting_peer_reads.items()):
            refusal = self.reply(self.followers.term, number, 0, refused=True)
            self.disk.effects.send.append(Send(node, refusal))

    def drain(self) -> list[RequestId]:
        """Remove and return all pending local reads, and forget those of followers."""
        taken, self.waiting_reads = [*self.reads, *self.waiting_reads], []
        self.reads, self.peer_reads, self.waiting_peer_reads, self.read_round = [], {}, {}, 0
        return taken

    def end(self) -> None:
        """Stop the timers, on losing leadership."""
        self.deadline_ns = self.commit_deadline_ns = NEVER

    # -- rounds

    def start(self, now_ns: int, *more: Any) -> None:
        """Start a round by sending a heartbeat to every follower. `more` holds protocol-specific fields."""
        self.round += 1
        self.round_sent_times_ns.append(now_ns)
        self.send_commit(self.followers.peers, self.round, *more)

    def start_among(self, now_ns: int, peers: list[Progress]) -> None:
        """Start a round by sending a heartbeat only to `peers`."""
        self.round += 1
        self.round_sent_times_ns.append(now_ns)
        self.send_commit(peers, self.round)

    def sent_ns(self, number: int) -> int:
        """Return the send time of round `number`, or `LONG_AGO_NS` if it is no longer recorded."""
        try:
            return self.round_sent_times_ns[number - self.round - 1] if number <= self.round else LONG_AGO_NS
        except IndexError:
            return LONG_AGO_NS

    def confirm(self, number: int) -> None:
        """Record that a quorum has acknowledged round `number`, and complete the reads that it covers."""
        if number > self.confirmed_round:
            self.confirmed_round, self.confirmed_ns = number, self.sent_ns(number)
            if 0 < self.read_round <= number:
                self.answer_reads()

    def quorum_timed_out(self, now_ns: int, timeout_ns: int) -> bool:
        """Return True if no round sent within the last `timeout_ns` was confirmed (Raft's CheckQuorum).

        Call on each heartbeat. The timeout is extended after a pause of this process.
        """
        if (pause_ns := now_ns - self.last_quorum_check_ns) > timeout_ns // 2:
            # Acknowledgements may be waiting in this process's sockets, and the work that paused it may keep
            # the followers busy too. They get as long as the pause took, but at most a whole timeout.
            start_ns = now_ns - max(0, timeout_ns - pause_ns)
            self.quorum_timeout_start_ns = max(self.quorum_timeout_start_ns, start_ns)
        self.last_quorum_check_ns = now_ns
        if now_ns >= self.quorum_timeout_start_ns + timeout_ns:
            self.quorum_timeout_start_ns = self.confirmed_ns
        return now_ns >= self.quorum_timeout_start_ns + timeout_ns

    # -- commits

    def send_commit(self, peers: tuple[Progress, ...] | list[Progress], number: int = 0, *more: Any) -> None:
        """Send `peers` a heartbeat with the commit index. A nonzero round `number` requests a reply."""
        commit = self.log.commit
        message = self.heartbeat(self.followers.term, commit, number, *more)
        for peer in peers:
            self.disk.send(peer.node, message)
            peer.commit_sent = commit

    def announce_commit(self, now_ns: int, eager: bool) -> None:
        """Notify the followers in the REPLICATE state of a new commit index, which they need to answer their
        own clients.

        Unless `eager` is set, followers without waiting clients are notified after up to
        `commit_notice_delay_ns`.
        """
        commit, deadline_ns = self.log.commit, NEVER
        notified: list[Progress] = []
        for peer in self.followers.peers:
            if peer.commit_sent < commit and peer.state is REPLICATE:
                if eager or peer.eager_commit_until_ns > now_ns or now_ns >= self.commit_deadline_ns:
                    notified.append(peer)
                else:
                    deadline_ns = min(self.commit_deadline_ns, now_ns + self.commit_notice_delay_ns)
        self.commit_deadline_ns = deadline_ns
        if notified:
            self.send_commit(notified)

    def hasten_commit_notice(self, now_ns: int) -> None:
        """Make a delayed notice of the commit index due at the end of this turn."""
        if self.commit_deadline_ns != NEVER:
            self.commit_deadline_ns = now_ns
            self.followers.has_pending_sends = True

    # -- reads

    def read(self, request: RequestId, at_once: bool) -> None:
        """Answer a local read at the commit index if `at_once` is set, or queue it for the next round."""
        self.had_reads = True
        if at_once:
            self.disk.effects.reply.append(Reply(request, ReadAt(self.log.commit)))
        else:
            self.waiting_reads.append(request)
            self.followers.has_pending_sends = True

    def on_read_index(self, node: NodeId, message: ReadIndex, at_once: bool) -> None:
        """Answer a follower's ReadIndex if `at_once` is set, or queue it for the next round."""
        self.had_reads = True
        self.followers.read_requests += 1
        if at_once:
            self.disk.send(node, self.reply(self.followers.term, message.number, self.log.commit))
        elif self.peer_reads.get(node) != message.number:
            self.waiting_peer_reads[node] = message.number
            self.followers.has_pending_sends = True

    @property
    def needs_read_round(self) -> bool:
        """Whether reads are waiting and no heartbeat round for earlier reads is in flight."""
        return not self.read_round and bool(self.waiting_reads or self.waiting_peer_reads)

    def begin_reads(self) -> None:
        """Assign all waiting reads to the next round, with the current commit index as their read index."""
        self.read_index = self.log.commit
        self.reads, self.waiting_reads = self.waiting_reads, []
        self.peer_reads, self.waiting_peer_reads = self.waiting_peer_reads, {}
        self.read_round = self.round + 1

    def answer_reads(self) -> None:
        """Answer the reads whose round was confirmed."""
        outcome = ReadAt(self.read_index)
        for request in self.reads:
            self.disk.effects.reply.append(Reply(request, outcome))
        if self.peer_reads:
            for node, number in self.peer_reads.items():
                self.disk.send(node, self.reply(self.followers.term, number, self.read_index))
            self.peer_reads = {}
        self.reads, self.read_round = [], 0
        if self.waiting_reads or self.waiting_peer_reads:
            self.followers.has_pending_sends = True

    def find_violation(self) -> str:
        """Describe a violated invariant of the round numbers, or return ""."""
        if not self.confirmed_round <= self.round or self.read_round > self.round:
            return (
                f"the confirmed round {self.confirmed_round} or read round {self.read_round} "
                f"exceeds the current round {self.round}"
            )
        return ""
