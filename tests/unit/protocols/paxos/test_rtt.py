"""Paxos timeouts adapt to measured round-trip times."""

from tests.unit.protocols.paxos.cluster import MS, Cluster, Faults
from tests.unit.protocols.paxos.semantics import command, result

from comity.protocols.paxos import PaxosOptions
from comity.protocols.paxos.learner import PollingLearner
from comity.protocols.paxos.rtt import MAX_SAMPLE_NS, RttEstimate, RttTable, quorum_wait_ns
from comity.replica import Answered, Outcome


def test_rtt_estimate_follows_tcp_algorithm() -> None:
    rtt = RttEstimate(80 * MS)
    assert (rtt.smoothed_ns, rtt.timeout_ns) == (80 * MS, 240 * MS)
    rtt.add(160 * MS)
    assert (rtt.smoothed_ns, rtt.deviation_ns) == (90 * MS, 50 * MS)
    for _ in range(200):
        rtt.add(100 * MS)
    assert 99 * MS < rtt.smoothed_ns <= 100 * MS
    assert 100 * MS < rtt.timeout_ns < 102 * MS


def test_out_of_range_rtt_samples_are_ignored() -> None:
    rtts = RttTable()
    rtts.add(2, -1)
    rtts.add(2, MAX_SAMPLE_NS + 1)
    assert rtts.timeout_ns(2) == 0


def test_quorum_latency_is_that_of_slowest_required_member() -> None:
    rtts = {2: 30, 3: 10, 4: 20, 5: 40}
    assert quorum_wait_ns(1, rtts, rtts.__getitem__, lambda nodes: len(nodes) >= 3) == 20
    assert quorum_wait_ns(1, (), rtts.__getitem__, lambda nodes: len(nodes) >= 1) == 0


def test_polling_learner_combines_reports_from_different_times() -> None:
    learner = PollingLearner(lambda nodes: len(nodes) >= 2)
    assert not learner.learn(1, (5, 1))
    assert not learner.learn(1, (7, 1))
    assert learner.learn(2, (5, 1))
    assert learner.chosen == (5, 1)


def test_contending_proposers_complete_over_high_latency_links() -> None:
    cluster = Cluster(1, options=PaxosOptions(), faults=Faults(delay=(140 * MS, 160 * MS)))
    outcomes: list[Outcome] = []
    for _ in range(10):
        for number in (1, 2, 3):
            cluster.execute(number, b"key", command("INCR"), outcomes.append, deadline_ns=20_000 * MS)
        cluster.run(200 * MS)
    assert cluster.run(20_000 * MS, lambda: len(outcomes) == 30)
    got = sorted(result(each.reply) for each in outcomes if isinstance(each, Answered))
    assert got == list(range(1, 31))
    core = cluster[1]
    assert 280 * MS < core.common.rtt.estimate()[0] < 340 * MS
    assert core.common.rtt.retry_timeout_ns() > 280 * MS
    assert max(core.proposers.backoff_ns(9) for _ in range(20)) > PaxosOptions().backoff_max_ns
