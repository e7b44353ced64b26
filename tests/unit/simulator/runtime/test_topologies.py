import pytest

from comity.measure.clients import Key
from comity.measure.keyspaces import missed_versions
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.network import Network
from comity.simulator.runtime.topologies import (
    PUBLISHED_ROUND_TRIPS_MS,
    REGIONS,
    TOPOLOGIES,
    Topology,
    TopologyError,
    parse,
    topology_named,
    uniform,
)
from comity.simulator.settings import Settings

FILE = b"""
nodes = ["paris", "paris", "lyon"]
inside_ms = 0.1
[one_way_ms]
paris = { lyon = 3.5 }
"""


@pytest.mark.parametrize("topology", TOPOLOGIES.values(), ids=list(TOPOLOGIES))
def test_built_in_topologies_have_a_source_and_a_minority(topology: Topology) -> None:
    assert topology.source
    total = len(topology.nodes)
    assert all(2 * len(side) < total for side in topology.minorities())


def test_one_way_delay_is_half_of_what_is_published_for_its_direction() -> None:
    three = topology_named("three-regions")
    washington, dallas = REGIONS.index("washington"), REGIONS.index("dallas")
    assert three.nodes[:2] == ("washington", "dallas")
    assert three.one_way_us(1, 2) == PUBLISHED_ROUND_TRIPS_MS[washington][dallas] * 500
    assert three.one_way_us(2, 1) == PUBLISHED_ROUND_TRIPS_MS[dallas][washington] * 500
    assert three.round_trip_us(1, 2) == 31_500
    assert three.majority_round_trip_us(3) == 86_000
    assert three.longest_round_trip_us() == 123_000


def test_nodes_are_assigned_round_robin_and_smallest_region_is_minority() -> None:
    five = topology_named("three-regions").with_nodes(5)
    assert five.nodes == ("washington", "washington", "dallas", "dallas", "frankfurt")
    assert five.minorities()[0] == (5,)
    assert topology_named("lan").with_nodes(5).minorities()[:2] == [(1, 2), (2, 3)]


def test_delay_in_file_applies_to_both_directions() -> None:
    topology = parse(FILE, "two.toml", json=False)
    assert topology.one_way_us(1, 3) == topology.one_way_us(3, 1) == 3_500
    assert topology.one_way_us(1, 2) == 100
    same = parse(
        b'{"nodes": ["paris", "paris", "lyon"], "inside_ms": 0.1, "one_way_ms": {"paris": {"lyon": 3.5}}}',
        "two.toml",
        json=True,
    )
    assert same == topology


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"nodes = 3", "is not a valid topology"),
        (b'nodes = ["a", "b"]\ninside_ms = 0.1', "no delay from 'a' to 'b'"),
        (b'nodes = ["a"]\ninside_ms = -1', "above 0"),
        (b"nodes = []\ninside_ms = 1", "1 to 15"),
        (b"= =", "is not a valid topology"),
    ],
)
def test_invalid_topology_file_is_rejected_with_reason(data: bytes, message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        parse(data, "bad.toml", json=False)


def test_two_nodes_have_no_minority_that_can_be_cut_off() -> None:
    with pytest.raises(TopologyError, match="too few to partition a minority"):
        topology_named("lan").with_nodes(2).minorities()


class _Machine:
    def __init__(self, number: int) -> None:
        self.number = number


def test_link_latency_follows_topology() -> None:
    topology = topology_named("five-regions")
    network = Network(EventLoop(), Settings(latencies_us=topology.latencies_us()), 7)
    for number in range(1, 6):
        network.add(_Machine(number))  # type: ignore[arg-type]
    for (source, target), link in network.links.items():
        assert link.latency_ns == topology.one_way_us(source, target) * 1_000


def test_uniform_topology_has_equal_delays() -> None:
    ruler = uniform(4, 20_000)
    assert {ruler.one_way_us(a, b) for a in range(1, 5) for b in range(1, 5) if a != b} == {20_000}


def test_staleness_is_measured_from_first_missed_acknowledged_version() -> None:
    key = Key("k")
    key.acknowledged = [(100, 1), (200, 2), (300, 4)]
    assert missed_versions(key, 350, 4) == (0, 0)
    assert missed_versions(key, 350, 5) == (0, 0)
    assert missed_versions(key, 350, 3) == (50, 1)
    assert missed_versions(key, 350, 1) == (150, 2)
    assert missed_versions(key, 250, 1) == (50, 1)
    assert missed_versions(key, 99, 0) == (0, 0)
