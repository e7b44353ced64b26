"""Gossip meets its guarantees under random faults, and does not meet stronger ones."""

import pytest
from tests.unit.protocols.gossip.cluster import MS, Cluster
from tests.unit.protocols.gossip.fault_run import PLANS, FaultRun

from comity.checkers import Status, analyse
from comity.replica import Answered


@pytest.mark.slow
@pytest.mark.parametrize("plan", PLANS)
def test_gossip_is_causal_and_converges_under_random_faults(plan: str) -> None:
    for seed in range(5):
        FaultRun(1000 + seed, **PLANS[plan]).verify()


@pytest.mark.soak
@pytest.mark.parametrize("plan", PLANS)
def test_gossip_survives_random_faults_over_many_seeds(plan: str) -> None:
    for seed in range(300):
        FaultRun(2000 + seed, **PLANS[plan]).verify()


@pytest.mark.slow
def test_some_causal_history_is_not_sequential() -> None:
    for seed in range(20):
        history = FaultRun(seed, **PLANS["causes"]).run()
        models = analyse(history, "register", models=("causal-convergence", "sequential")).models
        assert models["causal-convergence"] is Status.VALID
        if models["sequential"] is Status.VIOLATION:
            return
    pytest.fail("every history was sequential")


@pytest.mark.slow
def test_conflicting_writes_satisfy_causal_plus_but_not_causal_memory() -> None:
    """A losing write is hidden from readers of the winner, so some process has no order that explains its
    reads.
    """
    for seed in range(20):
        history = FaultRun(seed, **PLANS["causes"]).run()
        models = analyse(history, "register", models=("causal", "causal-convergence")).models
        assert models["causal-convergence"] is Status.VALID
        if models["causal"] is Status.VIOLATION:
            return
    pytest.fail("every history was causal memory")


def test_both_sides_of_a_partition_answer_and_converge_after_it() -> None:
    cluster = Cluster(1, 5)
    cluster.run(300 * MS)
    cluster.partition((1, 2), (3, 4, 5))
    for number in range(1, 6):
        for _ in range(number):
            assert isinstance(cluster.do(number, "INCR", "hits"), Answered)
        assert isinstance(cluster.do(number, "SET", "who", f"n{number}"), Answered)
    cluster.run(500 * MS)
    assert cluster.read(1, "hits") == cluster.read(2, "hits") == b"$1\r\n3\r\n"
    assert cluster.read(3, "hits") == cluster.read(5, "hits") == b"$2\r\n12\r\n"
    cluster.partition()
    cluster.run(3000 * MS)
    digests = [cluster.digest(number) for number in range(1, 6)]
    assert digests[0][b"hits"] == b"15"
    assert all(digest == digests[0] for digest in digests)
