"""Reads at any replica of a chain (Terrace & Freedman 2009, section 2.3).

A clean replica with a lease reads locally. Otherwise a version query asks other replicas for a read index.
One query covers a whole batch of reads. Reads that arrive while it is in flight wait for the next.
"""

from collections.abc import Iterable

import msgspec

from comity.protocols.chain.commits import Commits
from comity.protocols.chain.leases import Leases
from comity.protocols.chain.messages import ReadIndex, ReadIndexReply
from comity.protocols.chain.position import OUT
from comity.replica import NEVER, REASON_NO_LEADER, REASON_OVERLOADED, NodeId, ReadAt, Refused, RequestId
from comity.replica.report import Report


class PendingRead(msgspec.Struct, frozen=True):
    """A read that is waiting for a version query."""

    request: RequestId
    clean: bool
    """Whether this replica knew the commit index when the read arrived."""
    deadline_ns: int


class Reads:
    """A replica's waiting reads, and the version query that is in flight for them."""

    def __init__(self, commits: Commits, leases: Leases, report: Report) -> None:
        self.commits, self.leases, self.report = commits, leases, report
        self.chain, self.log, self.followers = commits.chain, commits.log, commits.followers
        self.disk, self.options = commits.disk, leases.options
        self.waiting: list[PendingRead] = []
        """The reads that no query covers yet."""
        self.inflight: list[PendingRead] = []
        """The reads covered by the query in flight."""
        self.query_id = report.context.stream("chain.reads").word() >> 3
        """The ID of that query. It starts at a random value, so that a late reply to a query from before a
        restart is not mistaken for a current one.
        """
        self.replied_by_node: dict[NodeId, bool] = {}
        """For each queried node, whether it has replied."""
        self.asked_all_grantors = False
        """Whether the query went to all peers that must confirm the view, because this replica had
        no lease.
        """
        self.tail_commit_index = -1
        """The commit index that the tail reported, or -1 until it replies."""
        self.retry_ns = NEVER
        """The time of the next retransmission or read timeout, or NEVER if no read is pending."""
        self.clean_read_count = self.dirty_read_count = 0
        """The numbers of completed reads, by whether this replica knew the commit index when they arrived
        (clean) or not (dirty). The clean count includes reads that a lease allowed without a query.
        """
        self.deferred_peer_queries: dict[NodeId, int] = {}
        """Tail only: the ID of each peer's version query that waits until the commit index is known."""

    def read(self, now_ns: int, request: RequestId) -> None:
        """Reply with an index at which a local read is linearizable, querying other replicas first
        if needed.
        """
        waiting = len(self.waiting)
        if self.chain.position.role is OUT:
            self.disk.reply(
                request, Refused(REASON_NO_LEADER, "this node is not an active member of the chain")
            )
        elif (clean := self.can_read_locally()) and self.has_lease(now_ns):
            self.clean_read_count += 1
            self.disk.reply(request, ReadAt(self.log.commit))
        elif waiting >= self.options.max_waiting_reads:
            detail = f"{waiting} reads are waiting for the tail of the chain"
            self.disk.reply(request, Refused(REASON_OVERLOADED, detail))
        else:
            self.waiting.append(PendingRead(request, clean, now_ns + self.options.read_timeout_ns))
            self.set_deadline(now_ns)
            self.followers.has_pending_sends = True

    def has_lease(self, now_ns: int) -> bool:
        """Return True if this replica holds a lease, which proves that it is still in the chain."""
        return self.leases.is_valid(now_ns)

    def is_clean(self) -> bool:
        """Return True if the log has no uncommitted (dirty) entries (CRAQ 2.3).

        Unlike CRAQ this is not per key: every entry advances the store's clock, which may expire any key.
        """
        return self.log.commit == self.log.last

    def can_read_locally(self) -> bool:
        """Return True if this replica's commit index is up to date, provided that its view is still
        current.
        """
        if not self.chain.position.in_chain or self.commits.incoming.installing:
            return False
        return (self.commits.has_epoch_entry() and self.is_clean()) or self.commits.knows_commit()

    # -- version queries

    def send_query(self, now_ns: int) -> None:
        """Start a version query for all waiting reads, unless one is in flight, or this is a tail that does
        not know the commit index.

        With a lease, only the tail is asked for its commit index. Without one, all other chain nodes and the
        joining nodes required for commits must also confirm that they have not moved to a later view.
        """
        place = self.chain.position
        if not self.waiting or self.inflight or (place.is_tail and not self.commits.knows_commit()):
            return
        self.inflight, self.waiting = self.waiting, []
        self.query_id += 1
        self.tail_commit_index = -1
        everyone = self.asked_all_grantors = not self.has_lease(now_ns)
        nodes = self.chain.lease_grantors() if everyone else () if place.is_tail else (place.tail,)
        self.replied_by_node = {}
        self.send(nodes)
        self.set_deadline(now_ns)
        self.complete_reads(now_ns)

    def send(self, nodes: Iterable[NodeId]) -> None:
        """Send the current query to `nodes`."""
        message = ReadIndex(self.chain.epoch, self.query_id)
        for node in nodes:
            self.replied_by_node[node] = False
            self.disk.send(node, message)

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """Record a peer's confirmation of the epoch. The tail's reply also carries the commit index."""
        if not self.inflight or message.number != self.query_id or sender not in self.replied_by_node:
            return
        if not set(message.counted) <= set(self.chain.view.joining):
            self.report.drop(sender, message, "counts who does not join")
            return
        self.replied_by_node[sender] = True
        if sender == self.chain.position.tail:
            self.tail_commit_index = message.index
            if self.asked_all_grantors:
                # A later view could consist of counted joining nodes alone, so they must confirm too.
                asked = {*self.replied_by_node, self.chain.node}
                self.send([node for node in message.counted if node not in asked])
            self.commits.learn_commit(message.index)
        self.complete_reads(now_ns)

    def complete_reads(self, now_ns: int) -> None:
        """Answer the in-flight reads once every queried node has replied."""
        if not all(self.replied_by_node.values()):
            return
        alone = self.chain.position.is_tail or self.can_read_locally()
        outcome = ReadAt(self.log.commit if alone else self.tail_commit_index)
        completed, self.inflight, self.replied_by_node = self.inflight, [], {}
        for read in completed:
            self.disk.reply(read.request, outcome)
            self.clean_read_count += read.clean
            self.dirty_read_count += not read.clean
        self.set_deadline(now_ns)
        self.followers.has_pending_sends |= bool(self.waiting)

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """Confirm the epoch to a peer. The tail defers its reply until it knows the commit index."""
        if self.chain.position.is_tail:
            self.deferred_peer_queries[sender] = message.number
            self.followers.has_pending_sends = True
        else:
            self.disk.send(sender, ReadIndexReply(self.chain.epoch, message.number, 0))

    def answer_peer_queries(self) -> None:
        """Tail only: answer the deferred version queries, if the commit index is known."""
        if self.deferred_peer_queries and self.commits.knows_commit():
            for node, number in self.deferred_peer_queries.items():
                reply = ReadIndexReply(self.chain.epoch, number, self.log.commit, self.chain.required_joiners)
                self.disk.send(node, reply)
            self.deferred_peer_queries.clear()

    # -- time and views

    def set_deadline(self, now_ns: int) -> None:
        """Set the timer to the next retry or the oldest read's deadline, whichever is earlier."""
        oldest_ns = min(
            (reads[0].deadline_ns for reads in (self.inflight, self.waiting) if reads), default=NEVER
        )
        self.retry_ns = min(oldest_ns, now_ns + self.options.retry_ns if self.inflight else NEVER)

    def on_timer(self, now_ns: int) -> None:
        """Reject the reads that have timed out, and resend the query to the nodes that have not replied."""
        late = [read for read in (*self.inflight, *self.waiting) if read.deadline_ns <= now_ns]
        self.reject(late, "the chain's membership could not be confirmed")
        self.inflight = [read for read in self.inflight if read.deadline_ns > now_ns]
        self.waiting = [read for read in self.waiting if read.deadline_ns > now_ns]
        if self.inflight:
            self.send([node for node, answered in self.replied_by_node.items() if not answered])
        else:
            self.replied_by_node = {}
        self.set_deadline(now_ns)

    def on_view_change(self, now_ns: int) -> None:
        """Requeue the in-flight reads after a view change, or reject all reads if this node was removed."""
        self.deferred_peer_queries.clear()
        self.waiting, self.inflight, self.replied_by_node = [*self.inflight, *self.waiting], [], {}
        if self.chain.position.role is OUT:
            self.reject(self.waiting, "this node was removed from the chain")
            self.waiting = []
        self.set_deadline(now_ns)

    def reject(self, reads: list[PendingRead], detail: str) -> None:
        """Reject `reads` for lack of a leader."""
        for read in reads:
            self.disk.reply(read.request, Refused(REASON_NO_LEADER, detail))

    def find_violation(self) -> str:
        """Describe a violated invariant of the query state, or return ""."""
        if bool(self.inflight or self.waiting) != (self.retry_ns != NEVER):
            return "the read deadline must be set exactly when reads are waiting"
        if self.replied_by_node and not self.inflight:
            return "a version query is in flight without reads"
        if self.deferred_peer_queries and not self.chain.position.is_tail:
            return "a non-tail has deferred version queries"
        return ""
