"""Documented round-trip counts match those measured on the cores in virtual time."""

from typing import Any

import msgspec
import pytest
from tests.unit.keyspaces.latency_cluster import LatencyCluster

from comity.protocols import load
from comity.replica import Guarantees, KeyedProtocol

KINDS: list[tuple[str, dict[str, Any]]] = [
    ("raft", {}),
    ("raft", {"lease_reads": True}),
    ("primary-backup", {}),
    ("primary-backup", {"reads": "lease"}),
    ("primary-backup", {"mode": "async"}),
    ("chain", {}),
    ("chain", {"reads": "lease"}),
    ("paxos", {}),
    ("quorum", {}),
    ("quorum", {"r": 1, "w": 3}),
    ("quorum", {"r": 3, "w": 1}),
    ("quorum", {"r": 1, "w": 1}),
    ("quorum", {"n": 2, "r": 1, "w": 1}),
    ("quorum", {"n": 2}),
    ("quorum", {"conflicts": "siblings"}),
    ("quorum", {"n": 2, "sloppy": True}),
    ("gossip", {}),
]
kinds = pytest.mark.parametrize(
    ("name", "options"), KINDS, ids=["-".join([name, *map(str, options.values())]) for name, options in KINDS]
)


def guarantees_of(name: str, options: dict[str, Any], replicas: int) -> Guarantees:
    protocol = load()[name]
    assert protocol.promise is not None
    return protocol.promise(msgspec.convert(options, protocol.options), replicas)


def measured(
    name: str, options: dict[str, Any], replicas: int, level: str
) -> tuple[list[float], list[float]]:
    """Return the round trips of (reads, writes) at every replica, on keys that every replica writes
    in turn.
    """
    cluster = LatencyCluster(name, options, replicas)
    reads: list[float] = []
    writes: list[float] = []
    for key in (b"apples", b"pears"):
        for number in cluster.replicas:
            writes += [cluster.round_trips(number, level, writes=True, key=key) for _ in range(2)]
        reads += [cluster.round_trips(number, level, writes=False, key=key) for number in cluster.replicas]
    return reads, writes


@pytest.mark.slow_after_first
@kinds
@pytest.mark.parametrize("replicas", [1, 2, 3, 4])
def test_measured_round_trips_are_within_documented_range(
    name: str, options: dict[str, Any], replicas: int
) -> None:
    guarantees = guarantees_of(name, options, replicas)
    keyed = isinstance(load()[name], KeyedProtocol)
    # Below linearizable, the node serves reads of a log-replicated group from applied state, without the
    # core.
    for level in guarantees.levels if keyed else guarantees.levels[:1]:
        reads, writes = measured(name, options, replicas, level)
        service = guarantees.at(level)
        least, most = service.write_round_trips
        assert min(writes) == least, level
        assert max(writes) <= most, level
        if not keyed:
            assert max(writes) == most
        if keyed or level == "linearizable":
            assert min(reads) == service.read_round_trips[0], level
            assert max(reads) <= service.read_round_trips[1], level


def test_alternating_paxos_proposers_take_two_round_trips() -> None:
    cluster = LatencyCluster("paxos", {}, 3)
    for _ in range(2):
        costs = [cluster.round_trips(number, "linearizable", writes=True) for number in cluster.replicas]
    assert costs == [2, 2, 2]


def test_paxos_proposer_with_stale_ballot_takes_three_round_trips() -> None:
    cluster = LatencyCluster("paxos", {}, 3)
    cluster.round_trips(1, "linearizable", writes=True)
    cluster.lost = {(2, 1), (3, 1)}
    cluster.round_trips(2, "linearizable", writes=True)
    cluster.lost = set()
    assert cluster.round_trips(1, "linearizable", writes=True) == 3
    assert guarantees_of("paxos", {}, 3).write_round_trips == (1, 3)


def test_quorum_delete_takes_two_round_trips() -> None:
    cluster = LatencyCluster("quorum", {}, 3)
    cluster.round_trips(1, "session", writes=True)
    assert cluster.round_trips(2, "session", writes=True, command=(b"DEL", b"k")) == 2
    assert guarantees_of("quorum", {}, 3).at("session").write_round_trips == (1, 2)


def test_chain_read_of_dirty_key_takes_one_round_trip() -> None:
    cluster = LatencyCluster("chain", {"reads": "lease"}, 3)
    cluster.begin_write(1)
    assert cluster.round_trips(2, "linearizable", writes=False) == 1
    assert guarantees_of("chain", {"reads": "lease"}, 3).read_round_trips == (0, 1)
