"""The clocks agree with happened-before when every time travels as JSON."""

import json
import pickle
import random
from dataclasses import asdict, make_dataclass
from itertools import product

import pytest

from comity import clocks
from comity.blocks import Causality, ClockDriftExceeded, HybridClock, LamportClock, VectorClock, VectorTime


def through_json(value):
    return json.loads(json.dumps(value))


def random_run(make_clock, nodes, seed):
    """Return the time of each event, and the indexes of the events that happened before it."""
    rng, running = random.Random(seed), {node: make_clock(node) for node in nodes}
    times, pasts, known = [], [], {node: set() for node in nodes}
    for event in range(20):
        node = rng.choice(nodes)
        if times and rng.random() < 0.5:
            sent = rng.randrange(len(times))
            known[node] |= pasts[sent] | {sent}
            times.append(running[node].update(through_json(times[sent])))
        else:
            times.append(running[node].increment())
        pasts.append(set(known[node]))
        known[node].add(event)
    return times, pasts


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("nodes", [[0, 2, 10], ["a", "é", "10"], [-1, "01", 1, "2"]])
def test_vector_times_compare_as_their_events_do(nodes, seed):
    times, pasts = random_run(VectorClock, nodes, seed)
    decoded = through_json(times)
    for a, b in product(range(len(times)), repeat=2):
        assert (times[a] < decoded[b]) == (decoded[a] < times[b]) == (a in pasts[b])
        assert (times[a] == decoded[b]) == (a == b) != (decoded[a] != times[b])
        is_concurrent = a != b and a not in pasts[b] and b not in pasts[a]
        assert (VectorTime(decoded[a]).compare(times[b]) is Causality.CONCURRENT) == is_concurrent


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("is_hybrid", [False, True])
def test_scalar_time_exceeds_those_of_its_causes(is_hybrid, seed):
    jitter = random.Random(seed).random
    make_clock = (lambda node: HybridClock(node, clock=lambda: 1e9 + jitter())) if is_hybrid else LamportClock
    times, pasts = random_run(make_clock, ["a", "b", 3], seed)
    assert all(times[cause] < time for time, past in zip(times, pasts, strict=True) for cause in past)


def test_stamps_sort_by_time_and_then_by_node():
    a, b = LamportClock("a@x"), LamportClock("b")
    stamps = [clock.stamp() for _ in range(12) for clock in (a, b)]
    assert sorted(set(stamps)) == stamps
    assert LamportClock().update(stamps[-2]) == 13


def test_time_from_a_fast_clock_is_rejected_and_changes_nothing():
    clock = HybridClock(clock=lambda: 100.0)
    before = clock.increment()
    with pytest.raises(ClockDriftExceeded) as caught:
        clock.update(HybridClock(clock=lambda: 101.1).increment())
    assert clock.time == before
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)


def test_fixed_group_exchanges_lists_of_counts():
    a, b = VectorClock(0, 3), VectorClock(node_id=2, num_nodes=3)
    a.increment()
    assert b.update(a.clock) == b.clock == [1, 0, 1]


def test_vector_time_is_a_read_only_value():
    time = VectorTime({"1": 2, "a": 1, "b": 0})
    assert (time[1], time["1"], time["b"], time.get("1"), "1" in time, "b" in time) == (
        2,
        2,
        0,
        2,
        True,
        False,
    )
    assert len({time, pickle.loads(pickle.dumps(time)), time.merge({1: 1})}) == 1
    assert clocks.VectorClock.of({1: 1}) < time == clocks.VectorClock.of(time)
    assert asdict(make_dataclass("Message", ["time"])(time)) == {"time": time}
    for change in (lambda: time.update(a=5), time.clear, lambda: time | {"a": 0}, lambda: {"a": 0} | time):
        with pytest.raises(TypeError, match="read-only"):
            change()
