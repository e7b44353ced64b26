"""What a leader learns from its heartbeats, and the reads that wait for it.

A round is a heartbeat with a number. When those whose word makes this replica the leader have answered round
n, it was still the leader at some moment after it sent round n: enough for reads that came before (Ongaro's
thesis 6.4), for a lease (6.4.1), and for stepping down without a quorum (6.2).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from comity.replica.core import NEVER
from comity.replica.effects import NodeId, ReadAt, Reply, RequestId, Send
from comity.replica.logged.messages import Heartbeat, ReadIndex, ReadIndexReply
from comity.replica.logged.progress import REPLICATE, Progress
from comity.replica.logged.replicator import Replicator

LONG_AGO_NS = -(1 << 62)
"""When something happened last, where it never did."""

MAX_ROUNDS = 256


def next_on_grid(now_ns: int, interval_ns: int) -> int:
    """The next point of a grid that all groups share, so that they wake and send together."""
    return (now_ns // interval_ns + 1) * interval_ns


class HeartbeatRounds:
    """Numbered heartbeats of a leader, the reads that they confirm, and notices of commits."""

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
        self.notify_ns = notify_ns
        """Within this followers are told of a commit that nothing else carried."""
        self.due_ns = self.commit_due_ns = NEVER
        """When the next heartbeat is due, and the next notice of a commit."""
        self.waiting: list[RequestId] = []
        """Reads of this node that wait for the next round."""
        self.peers_waiting: dict[NodeId, int] = {}
        """follower -> the number of its batch that waits for the next round."""
        self.used = False
        """Whether anybody has asked for a read since this was last set to False."""
        self.begin(0)
        self.due_ns = NEVER

    def begin(self, now_ns: int) -> None:
        """The replica leads from now on."""
        self.round = self.confirmed = 0
        """The last round that was started, and the last that was confirmed."""
        self.sent: deque[int] = deque(maxlen=MAX_ROUNDS)
        """When each of the last rounds was sent."""
        self.confirmed_ns = LONG_AGO_NS
        """When the last round that was confirmed was sent."""
        self.ticked_ns = self.counted_ns = now_ns
        """When `unconfirmed` was asked last, and since when it counts."""
        self.read_round = self.read_index = 0
        """The round that confirms the reads below, 0 for none, and the index at which they are answered."""
        self.reads: list[RequestId] = []
        self.peer_reads: dict[NodeId, int] = {}
        self.due_ns = next_on_grid(now_ns, self.interval_ns)

    def refuse_peers(self) -> None:
        """Tell followers whose reads wait that this replica leads no more. That is said under the term
        that it led, which is durable."""
        for node, number in (*self.peer_reads.items(), *self.peers_waiting.items()):
            refusal = self.reply(self.followers.term, number, 0, refused=True)
            self.disk.effects.send.append(Send(node, refusal))

    def take(self) -> list[RequestId]:
        """All reads of this node that wait; no round answers them any more."""
        taken, self.waiting = [*self.reads, *self.waiting], []
        self.reads, self.peer_reads, self.peers_waiting, self.read_round = [], {}, {}, 0
        return taken

    def end(self) -> None:
        """The replica leads no more."""
        self.due_ns = self.commit_due_ns = NEVER

    # -- rounds

    def start(self, now_ns: int, *more: Any) -> None:
        """Send a numbered heartbeat to everyone. It carries the commit index too, and what else the
        protocol's own has."""
        self.round += 1
        self.sent.append(now_ns)
        self.tell_commit(self.followers.peers, self.round, *more)

    def sent_ns(self, number: int) -> int:
        """When that round was sent; long ago where that is not known any more."""
        position = number - self.round + len(self.sent) - 1
        return self.sent[position] if 0 <= position < len(self.sent) else LONG_AGO_NS

    def confirm(self, number: int) -> None:
        """All whose word it takes have answered that round or a later one."""
        if number > self.confirmed:
            self.confirmed, self.confirmed_ns = number, self.sent_ns(number)
            if 0 < self.read_round <= number:
                self.answer_reads()

    def unconfirmed(self, now_ns: int, patience_ns: int) -> bool:
        """On the heartbeat grid: whether no round of that long was confirmed (6.2)."""
        if now_ns - self.ticked_ns > patience_ns // 2:
            # This process itself stood still: answers may be waiting to be read.
            self.counted_ns = max(self.counted_ns, now_ns - patience_ns // 2)
        self.ticked_ns = now_ns
        if now_ns >= self.counted_ns + patience_ns:
            self.counted_ns = self.confirmed_ns
        return now_ns >= self.counted_ns + patience_ns

    # -- commits

    def tell_commit(self, peers: tuple[Progress, ...] | list[Progress], number: int = 0, *more: Any) -> None:
        """The commit index, and the number of a round where one begins: one object for all."""
        commit = self.log.commit
        message = self.heartbeat(self.followers.term, commit, number, *more)
        for peer in peers:
            self.disk.send(peer.node, message)
            peer.commit_sent = commit

    def announce_commit(self, now_ns: int, eager: bool) -> None:
        """Followers answer their own clients when they have applied: tell them promptly, all where it is
        eager, else those whose clients wait; the others when it is due."""
        commit, peers = self.log.commit, self.followers.peers
        behind = [peer for peer in peers if peer.commit_sent < commit and peer.state is REPLICATE]
        told = behind
        if not eager and now_ns < self.commit_due_ns:
            told = [peer for peer in behind if peer.awaited_ns > now_ns]
        if told:
            self.tell_commit(told)
        if len(told) < len(behind):
            self.commit_due_ns = min(self.commit_due_ns, now_ns + self.notify_ns)
        else:
            self.commit_due_ns = NEVER

    # -- reads

    def read(self, request: RequestId, at_once: bool) -> None:
        """A client of this node reads: at once, or the next round tells."""
        self.used = True
        if at_once:
            self.disk.effects.reply.append(Reply(request, ReadAt(self.log.commit)))
        else:
            self.waiting.append(request)
            self.followers.pending = True

    def ask(self, node: NodeId, message: ReadIndex, at_once: bool) -> None:
        """A follower asks on behalf of its clients."""
        self.used = True
        if at_once:
            self.disk.send(node, self.reply(self.followers.term, message.number, self.log.commit))
        elif self.peer_reads.get(node) != message.number:
            self.peers_waiting[node] = message.number
            self.followers.pending = True

    @property
    def wanted(self) -> bool:
        """Whether reads wait for a round, and none is out: one serves them all, and those that come
        meanwhile wait for the next."""
        return not self.read_round and bool(self.waiting or self.peers_waiting)

    def begin_reads(self) -> None:
        """The next round confirms the reads that wait now."""
        self.read_index = self.log.commit
        self.reads, self.waiting = self.waiting, []
        self.peer_reads, self.peers_waiting = self.peers_waiting, {}
        self.read_round = self.round + 1

    def answer_reads(self) -> None:
        """The round is confirmed: this replica led when the reads were asked for."""
        outcome = ReadAt(self.read_index)
        for request in self.reads:
            self.disk.effects.reply.append(Reply(request, outcome))
        for node, number in self.peer_reads.items():
            self.disk.send(node, self.reply(self.followers.term, number, self.read_index))
        self.reads, self.peer_reads, self.read_round = [], {}, 0
        self.followers.pending = True

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if not self.confirmed <= self.round or self.read_round > self.round:
            return f"round {self.round}, confirmed {self.confirmed}, reads in {self.read_round}"
        return ""
