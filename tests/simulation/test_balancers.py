"""Load balancer behaviour when one node is slow or fails."""

from functools import cache

import pytest

from comity.measure.balancers import SCENARIOS, remapped_share, simulate_balancer
from comity.placement.balancers import BALANCERS

measured = cache(simulate_balancer)


@pytest.mark.parametrize("balancer", ["resource-based", "two-choices"])
def test_latency_aware_balancer_keeps_p99_low_with_slow_node(balancer: str) -> None:
    assert measured(balancer, "one slow").p99_ms < 1.5 * measured(balancer, "equal").p99_ms


def test_round_robin_p99_degrades_with_slow_node() -> None:
    assert measured("round-robin", "one slow").p99_ms > 10 * measured("round-robin", "equal").p99_ms


@pytest.mark.parametrize("balancer", sorted(BALANCERS))
def test_throughput_is_unchanged_when_node_dies(balancer: str) -> None:
    alive, dying = (measured(balancer, scene) for scene in ("equal", "one dies"))
    assert dying.per_second == pytest.approx(alive.per_second, rel=0.01)
    assert dying.shares[-1] < 0.25


def test_consistent_hashing_remaps_fewest_keys() -> None:
    parts = {balancer: remapped_share(balancer) for balancer in BALANCERS}
    assert min(parts, key=lambda balancer: parts[balancer]) == "consistent-hashing"
    assert parts["consistent-hashing"] < 0.35


def test_same_balancer_and_scenario_give_same_result() -> None:
    assert measured("two-choices", "slowing down") == simulate_balancer("two-choices", "slowing down")
    assert set(SCENARIOS) == {"equal", "one slow", "slowing down", "one dies"}
