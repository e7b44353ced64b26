"""What balancers do with one slow node: those that look at how long it takes keep it from being felt."""

from __future__ import annotations

import pytest

from comity.measure.balancers import SCENARIOS, remapped_share, serve
from comity.placement.balancers import BALANCERS


@pytest.mark.parametrize("balancer", ["resource-based", "two-choices"])
def test_a_node_at_a_third_of_its_speed_is_hardly_felt(balancer: str) -> None:
    assert serve(balancer, "one slow").p99_ms < 1.5 * serve(balancer, "equal").p99_ms


def test_one_after_the_other_does_not_see_that_a_node_is_slow() -> None:
    assert serve("round-robin", "one slow").p99_ms > 10 * serve("round-robin", "equal").p99_ms


@pytest.mark.parametrize("balancer", sorted(BALANCERS))
def test_nothing_is_lost_when_a_node_dies(balancer: str) -> None:
    alive, dying = (serve(balancer, scene) for scene in ("equal", "one dies"))
    assert dying.per_second == pytest.approx(alive.per_second, rel=0.01)
    assert dying.shares[-1] < 0.25


def test_only_a_ring_leaves_most_keys_where_they_are() -> None:
    parts = {balancer: remapped_share(balancer) for balancer in BALANCERS}
    assert min(parts, key=lambda balancer: parts[balancer]) == "consistent-hashing"
    assert parts["consistent-hashing"] < 0.35


def test_the_same_words_give_the_same_run() -> None:
    assert serve("two-choices", "slowing down") == serve("two-choices", "slowing down")
    assert set(SCENARIOS) == {"equal", "one slow", "slowing down", "one dies"}
