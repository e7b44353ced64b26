"""The values survive JSON, and reject what is no time."""

import json
import random
import uuid

import msgspec
import pytest

from comity.clocks import Causality, Dot, DottedVersion, HybridTime, LamportTime, VectorClock, VersionSet


def through_json(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("nodes", [[1, 2, 10], [-1, 0, 9], ["a", "b"], ["10", "2", "a", "02"]])
def test_values_equal_themselves_after_json(nodes, seed):
    rng, clock, versions = random.Random(seed), VectorClock(), VersionSet()
    for value in range(8):
        node = rng.choice(nodes)
        versions, clock = versions.update(clock, node, value), clock.tick(node)
        for received in (
            VectorClock(through_json(clock.entries)),
            VectorClock.of(through_json(dict(clock.entries))),
            VectorClock(**json.loads(msgspec.json.encode(clock))),
        ):
            assert received.compare(clock) is Causality.EQUAL
            assert {received} == {clock} == {versions.context()}
            assert received.tick(node).count(node) == clock.count(node) + 1
        assert VersionSet(through_json(versions.entries)) == versions == versions.sync(versions)


def test_bytes_are_as_released():
    values = [VectorClock.of({2: 1, 1: 3}), LamportTime(3, 1), HybridTime(65536, 2), Dot(1, 2)]
    assert msgspec.json.encode(values) == b'[{"entries":[[1,3],[2,1]]},[3,1],[65536,2],[1,2]]'


def test_unusual_but_meaningful_arguments_are_accepted():
    for node in (uuid.UUID(int=1), ("host", 1), b"a"):
        assert VectorClock().tick(node).tick(node).count(node) == 2
    assert VectorClock((("10", 1), ("2", 1))) == VectorClock.of({2: 1, 10: 1})
    assert HybridTime().tick(1.7e18).pack() == HybridTime().tick(17 * 10**17).pack()
    assert HybridTime().receive(0, HybridTime(), float("inf")) == HybridTime(0, 1)


WRONG_CALLS = {
    "VectorClock.of": lambda: VectorClock([1, 2]),
    "comity.blocks.VectorClock": lambda: VectorClock("node-1"),
    "pairs": lambda: VectorClock({"ab": 1}),
    "must be a mapping": lambda: VectorClock.of([1, 2]),
    "count must be an integer": lambda: VectorClock.of({1: 1.5}),
    "expected a VectorClock": lambda: VectorClock().merge({1: 1}),
    "not supported": lambda: VectorClock() < 3,
    "time.time_ns": lambda: HybridTime().tick(1_700_000_000.0),
    "in nanoseconds": lambda: HybridTime().receive(12.5, HybridTime(), 10**9),
    "max_drift_ns": lambda: HybridTime().receive(0, HybridTime(), float("nan")),
    "HybridTime.unpack": lambda: HybridTime().receive(0, 5, 10**9),
    "counter must be an integer": lambda: HybridTime(0, 0.5),
    "Lamport counter must be an integer": lambda: LamportTime("a", 0),
    "must be a LamportTime": lambda: LamportTime(0, 1).receive(5),
    "must not be negative": lambda: Dot(1, -1),
    "takes a Dot": lambda: DottedVersion([1, 1], VectorClock()),
    "triples": lambda: VersionSet(["a"]),
}


@pytest.mark.parametrize("message", WRONG_CALLS)
def test_wrong_argument_is_explained(message):
    with pytest.raises((TypeError, ValueError), match=message):
        WRONG_CALLS[message]()
