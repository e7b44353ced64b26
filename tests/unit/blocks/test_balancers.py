"""The balancer follows weights and load, and counts the calls in flight."""

import random
from collections import Counter
from contextlib import ExitStack

import pytest

from comity.blocks import LoadBalancer, RoundRobinLB
from comity.placement.balancers import BALANCERS


@pytest.mark.slow_after_first
@pytest.mark.parametrize("calls_overlap", [False, True])
@pytest.mark.parametrize("algorithm", BALANCERS)
def test_calls_follow_the_weights(algorithm, calls_overlap):
    balancer = LoadBalancer(["a", "b", "c", "d"], algorithm=algorithm, weights=[5, 2, 1, 0], seed=1)
    with ExitStack() as calls:
        choose = (
            (lambda key: calls.enter_context(balancer.acquire(key)))
            if calls_overlap
            else balancer.next_server
        )
        chosen = Counter(
            choose(f"key:{n}" if algorithm == "consistent-hashing" else None) for n in range(800)
        )
    assert chosen == pytest.approx({"a": 500, "b": 200, "c": 100}, rel=0.25)


@pytest.mark.parametrize("seed", range(5))
def test_least_connections_agrees_with_a_count_of_open_calls(seed):
    rng, balancer = random.Random(seed), LoadBalancer("least-connections", seed=seed)
    weights, calls = {}, []
    for step in range(200):
        counts = Counter(server for server, _ in calls)
        assert all(balancer.in_flight(server) == counts[server] for server in weights)
        action = rng.random()
        if action < 0.1 or not weights:
            weights[step] = rng.randint(1, 3)
            balancer.add_server(step, weights[step])
        elif action < 0.15:
            balancer.remove_server(server := rng.choice(list(weights)))
            del weights[server]
        elif action < 0.2:
            weights[server := rng.choice(list(weights))] = rng.randint(1, 3)
            balancer.set_weight(server, weights[server])
        elif action < 0.5 and calls:
            calls.pop(rng.randrange(len(calls)))[1].close()
        else:
            server = (call := ExitStack()).enter_context(balancer.acquire())
            calls.append((server, call))
            assert counts[server] / weights[server] == min(counts[each] / weights[each] for each in weights)


def test_call_that_raises_is_no_longer_in_flight():
    balancer = LoadBalancer(["a"])
    with pytest.raises(TimeoutError), balancer.acquire():
        raise TimeoutError
    assert balancer.in_flight("a") == 0


def test_equal_unhashable_servers_are_told_apart():
    first, second = [], []
    balancer = RoundRobinLB([first, second])
    with balancer.acquire() as server:
        assert server is first
        assert (balancer.in_flight(first), balancer.in_flight(second)) == (1, 0)


def test_reported_load_and_calls_in_flight_both_count():
    balancer = LoadBalancer(["a", "b"], "resource-based", seed=0)
    for loads, expected in (((0.75, 0.25), {"a": 10, "b": 30}), ((0, 0), {"a": 20, "b": 20})):
        for server, load in zip("ab", loads, strict=True):
            balancer.report_load(server, load)
        with ExitStack() as calls:
            assert Counter(calls.enter_context(balancer.acquire()) for _ in range(40)) == expected


def test_consistent_hashing_moves_only_the_keys_of_a_removed_server():
    keys = [f"key:{number}" for number in range(100)]
    three = LoadBalancer({"a": 2, "b": 1, "c": 1}, "consistent-hashing")
    two = LoadBalancer("consistent-hashing", servers={"b": 1, "a": 2})
    assert {three.next_server(key) for key in keys if three.next_server(key) != two.next_server(key)} == {"c"}


def test_balancer_without_a_usable_server_raises():
    with pytest.raises(LookupError, match="no server"):
        RoundRobinLB(["a"], weights={"a": 0}).next_server()
