"""ReadIndex without a heartbeat round, so that one message can confirm the reads of many groups.

After its reads have arrived, a replica asks some others whether they are still in its term. The leader is one
of them, or is the reader. It checks that they form a quorum, and gives its commit index. If all agree, no
later leader had been elected when the reads arrived, so that index covers every completed write (thesis 6.4).

The question changes no term and no timer, and so wakes no quiesced replica.
"""

from collections.abc import Iterable

from comity.protocols.raft.core import RaftCore
from comity.protocols.raft.elections import LEADER
from comity.replica import NodeId

REFUSED, SAME_TERM = -1, 0
"""The answers other than the leader's commit index, which is positive."""


def choose_nodes(core: RaftCore, preferred: Iterable[NodeId]) -> frozenset[NodeId]:
    """Return this replica, its leader, and as many of the first voters in `preferred` as a read needs."""
    members, nodes = core.members, {core.node, core.leader}
    for node in filter(members.votes, preferred):
        if core.options.lease_reads or members.quorum(nodes):
            break
        nodes.add(node)
    return frozenset(nodes)


def answer(core: RaftCore, now_ns: int, term: int, nodes: frozenset[NodeId]) -> int:
    """Return a replica's answer to a reader that is in `term`, and that waits for all of `nodes`."""
    elections = core.elections
    if term != elections.term or not elections.leader:
        return REFUSED
    if elections.role is not LEADER:
        return SAME_TERM
    core.followers.read_requests += 1
    if core.options.lease_reads:
        core.rounds.had_reads = True  # Heartbeats must keep renewing the lease.
    leader = core.as_leader
    is_confirmed = leader.is_confirmed_by(nodes) or leader.can_read_under_lease(now_ns)
    return core.log.commit if is_confirmed else REFUSED


def read_index(core: RaftCore, now_ns: int, term: int, nodes: frozenset[NodeId], answers: list[int]) -> int:
    """Return the read index, given the `answers` of the other `nodes`, or 0 if they confirm none.

    A follower also commits up to that index, so it may have effects afterwards.
    """
    own = answer(core, now_ns, term, nodes)
    if own == REFUSED or REFUSED in answers:
        return 0
    index = own or max(answers, default=0)
    if not core.as_follower.may_read_at(index):
        return 0
    if index > core.log.commit:
        core.as_follower.follow_commit(index)
    return index
