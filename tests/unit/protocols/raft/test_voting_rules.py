"""When a node grants its vote, and when it stops following a leader."""

from itertools import product

import msgspec
import pytest
from tests.support.protocols.cluster import MS, SECOND
from tests.support.protocols.raft_cluster import Cluster, sent, with_logs

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.messages import Heartbeat, RequestVote, VoteReply
from comity.replica import InvariantBroken

VOTER, CANDIDATE, OTHER, TERM = 1, 2, 3, 2
EARLIER_MESSAGES = {
    "no vote": [],
    "voted for it": [(CANDIDATE, RequestVote(TERM, 2, TERM))],
    "voted for another": [(OTHER, RequestVote(TERM, 2, TERM))],
    "live leader": [(OTHER, Heartbeat(TERM, 0, 0))],
    "silent leader": [(OTHER, Heartbeat(TERM, 0, 0))],
}
IS_UP_TO_DATE = {(1, 1): False, (5, 1): False, (1, 2): False, (2, 2): True, (3, 2): True}
"""By the index and term of the candidate's last entry."""


@pytest.mark.parametrize("situation", EARLIER_MESSAGES)
def test_vote_needs_a_free_term_a_current_log_and_no_live_leader(situation):
    for case in product((TERM - 1, TERM, TERM + 1), IS_UP_TO_DATE, (False, True)):
        term, last, is_transfer = case
        cluster = with_logs({node: [1, 2] for node in (1, 2, 3)}, TERM)
        for sender, message in EARLIER_MESSAGES[situation]:
            cluster.receive(VOTER, sender, message)
        cluster.settle()
        if situation == "silent leader":
            cluster.now_ns += cluster.options.election_ns
        cluster.receive(VOTER, CANDIDATE, RequestVote(term, *last, is_transfer))
        cluster.sync(VOTER)
        is_heard = is_transfer or situation != "live leader"
        is_free = term > TERM or (term == TERM and situation in ("no vote", "voted for it"))
        is_granted = any(reply.granted for reply in sent(cluster, VoteReply))
        assert is_granted == (is_heard and is_free and IS_UP_TO_DATE[last]), case
        cluster.crash(VOTER)
        cluster.restart(VOTER)
        assert cluster[VOTER].term == (max(term, TERM) if is_heard else TERM), case
        assert cluster[VOTER].vote == CANDIDATE or not is_granted, case


@pytest.mark.parametrize(("node", "term"), [(1, 0), (2, 0), (1, 1)])
def test_replica_stops_rather_than_follow_in_an_earlier_term_or_in_one_that_it_leads(node, term):
    cluster = Cluster(3)
    cluster.elect(1)
    with pytest.raises(InvariantBroken, match="cannot follow"):
        cluster[node].elections.become_follower(0, term, 3)


@pytest.mark.parametrize("check_quorum", [False, True])
def test_isolated_leader_steps_down_only_with_check_quorum(check_quorum):
    cluster = Cluster(3, options=RaftOptions(check_quorum=check_quorum))
    core = cluster.elect(1)
    cluster.isolate(1)
    cluster.run(3 * SECOND)
    assert (core.leader, core.steady) == ((0, False) if check_quorum else (1, True))


class BusyCluster(Cluster):
    def context(self, node, members=None):
        context = super().context(node, members)
        return msgspec.structs.replace(context, timeout_extension_ns=lambda: 3 * SECOND)


def test_lasting_timeout_extension_delays_an_election_only_by_its_length():
    cluster = BusyCluster(3)
    cluster.elect(1)
    cluster.crash(1)
    assert not cluster.run_until_leader(3400 * MS)
    assert cluster.run_until_leader(2 * SECOND)
