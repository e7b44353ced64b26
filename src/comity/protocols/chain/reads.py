"""Version queries, which ask other replicas for a read index (Terrace & Freedman 2009, section 2.3).

One query covers a whole batch of reads. Reads that arrive while it is in flight wait for the next.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from comity.protocols.chain.messages import ReadIndex, ReadIndexReply
from comity.protocols.chain.options import ChainOptions
from comity.protocols.chain.position import OUT, Chain
from comity.replica import NEVER, REASON_NO_LEADER, NodeId, ReadAt, Refused, Reply, RequestId


class PendingRead(msgspec.Struct, frozen=True):
    """A read that is waiting for a version query."""

    request: RequestId
    clean: bool
    """Whether this replica knew the commit index when the read arrived."""
    deadline_ns: int


class VersionQueries:
    """A replica's waiting reads, and the version query that is in flight for them."""

    def __init__(self, chain: Chain, options: ChainOptions, number: int) -> None:
        self.chain, self.disk, self.options = chain, chain.disk, options
        self.waiting: list[PendingRead] = []
        """The reads that no query covers yet."""
        self.inflight: list[PendingRead] = []
        """The reads covered by the query in flight."""
        self.query_id = number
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

    def enqueue_read(self, now_ns: int, request: RequestId, clean: bool) -> None:
        """Queue a read for the next query.

        `clean` means that this replica already knows the commit index.
        """
        self.waiting.append(PendingRead(request, clean, now_ns + self.options.read_timeout_ns))
        self.set_deadline(now_ns)

    def start_query(self, now_ns: int, everyone: bool) -> None:
        """Start a version query for all waiting reads.

        With a lease, only the tail is asked for its commit index. Without one (`everyone`), all other chain
        nodes and the joining nodes required for commits must also confirm that they have not moved to a later
        view.
        """
        place = self.chain.position
        self.inflight, self.waiting = self.waiting, []
        self.query_id += 1
        self.tail_commit_index = -1
        self.asked_all_grantors = everyone
        nodes = self.chain.lease_grantors() if everyone else () if place.is_tail else (place.tail,)
        self.replied_by_node = {}
        self.send(nodes)
        self.set_deadline(now_ns)

    def send(self, nodes: Iterable[NodeId]) -> None:
        """Send the current query to `nodes`."""
        message = ReadIndex(self.chain.epoch, self.query_id)
        for node in nodes:
            self.replied_by_node[node] = False
            self.disk.send(node, message)

    def on_reply(self, sender: NodeId, message: ReadIndexReply) -> None:
        """Record a reply to the current query."""
        self.replied_by_node[sender] = True
        if sender == self.chain.position.tail:
            self.tail_commit_index = message.index
            if self.asked_all_grantors:
                # A later view could consist of counted joining nodes alone, so they must confirm too.
                self.send(
                    [node for node in message.counted if node not in {*self.replied_by_node, self.chain.node}]
                )

    @property
    def all_replied(self) -> bool:
        """Whether a query is in flight and every queried node has replied."""
        return bool(self.inflight) and all(self.replied_by_node.values())

    def complete(self, now_ns: int, index: int) -> None:
        """Complete the in-flight reads at read index `index`."""
        completed, self.inflight, self.replied_by_node = self.inflight, [], {}
        for read in completed:
            self.disk.effects.reply.append(Reply(read.request, ReadAt(index)))
            self.clean_read_count += read.clean
            self.dirty_read_count += not read.clean
        self.set_deadline(now_ns)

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
        self.waiting, self.inflight, self.replied_by_node = [*self.inflight, *self.waiting], [], {}
        if self.chain.position.role is OUT:
            self.reject(self.waiting, "this node was removed from the chain")
            self.waiting = []
        self.set_deadline(now_ns)

    def reject(self, reads: list[PendingRead], detail: str) -> None:
        """Reject `reads` for lack of a leader."""
        for read in reads:
            self.disk.effects.reply.append(Reply(read.request, Refused(REASON_NO_LEADER, detail)))

    def find_violation(self) -> str:
        """Describe a violated invariant of the query state, or return ""."""
        if bool(self.inflight or self.waiting) != (self.retry_ns != NEVER):
            return "reads wait without a deadline, or a deadline without reads"
        return (
            "a version query is in flight without reads" if self.replied_by_node and not self.inflight else ""
        )
