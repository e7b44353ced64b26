"""The workbench's simulated network: delays, losses, partitions, topologies and built-in services."""

from statistics import mean
from typing import Any

import pytest

from comity.replica import SeededRng
from comity.workbench import Fault, Settings, Unusable
from comity.workbench.faults import cut_links, plan
from comity.workbench.messages import encode_line
from comity.workbench.network import Network
from comity.workbench.services import REPLICATION_DELAY_NS, SERVICES
from comity.workbench.settings import DISTRIBUTIONS, FAULTS
from comity.workbench.topologies import TOPOLOGIES, neighbours


@pytest.mark.parametrize("distribution", DISTRIBUTIONS)
def test_delay_and_loss_match_settings_and_do_not_affect_clients(distribution: str) -> None:
    network = Network(Settings(latency_ms=10, distribution=distribution), ["c1"])
    network.loss = 0.25
    lines = [encode_line("n0", "n1", {"number": number}) for number in range(2000)]
    network.send(0, "n0", lines)
    assert mean(each.due_ns for each in network.recorded_messages) == pytest.approx(1e7, rel=0.06)
    network.send(0, "n0", [encode_line("n0", "c1", {})] * 50)
    assert (len(network.deliver(0)), len(network.inboxes["n1"])) == (50, 0)
    network.deliver(10**9)
    places = {line: place for place, line in enumerate(lines)}
    arrived = [places[line] for line in bytes(network.inboxes["n1"]).splitlines()]
    assert len(arrived) == pytest.approx(1500, rel=0.05)
    assert (arrived == sorted(arrived)) == (distribution == "constant")


@pytest.mark.parametrize("one_way", [False, True])
def test_partition_ignores_src_field_of_message(one_way: bool) -> None:
    network = Network(Settings(), ["c1"])
    network.cut_links = cut_links(Fault("partition", 0, 1, ("n0",), ("n1",), one_way), Settings().names)
    for sender, receiver in (("n0", "n1"), ("n1", "n0"), ("n0", "n2")):
        network.send(0, sender, [encode_line("c1", receiver, {})])
    network.deliver(0)
    assert [bool(inbox) for inbox in network.inboxes.values()] == [one_way, False, True]


def test_every_fault_kind_hits_a_minority_and_ends_before_the_workload() -> None:
    plans = {tuple(plan(Settings(nodes=5, seconds=1, faults=tuple(FAULTS), seed=seed))) for seed in range(20)}
    assert len(plans) == 20
    for faults in plans:
        assert {fault.kind for fault in faults} == set(FAULTS)
        assert all(len(fault.nodes) <= 2 and fault.end_seconds < 0.96 for fault in faults)


def test_topologies_have_expected_link_counts_and_degrees() -> None:
    degrees = {
        name: list(map(len, neighbours(name, Settings(nodes=25).names).values())) for name in TOPOLOGIES
    }
    shapes = [(sum(each) // 2, max(each)) for each in degrees.values()]
    assert shapes == [(40, 4), (24, 2), (25, 2), (300, 24), (24, 3), (24, 4), (24, 5)]


@pytest.mark.parametrize("name", ["lin-kv", "seq-kv", "lww-kv"])
def test_kv_service_cas_returns_protocol_error_codes(name: str) -> None:
    service = SERVICES[name](SeededRng(0, name))
    cas = {"type": "cas", "key": [1], "from": {"a": 1, "b": 2}, "to": {"b": 2, "a": 1}}
    bodies: list[Any] = [
        cas,
        {**cas, "create_if_not_exists": True},
        cas,
        {**cas, "from": 1},
        {"type": "cas"},
        {},
    ]
    codes = [
        service.answer(turn * REPLICATION_DELAY_NS, "n0", body).get("code")
        for turn, body in enumerate(bodies)
    ]
    assert codes == [20, None, None, 22, 12, 10]


def test_timestamps_increase_across_nodes() -> None:
    service = SERVICES["lin-tso"](SeededRng(0, ""))
    assert [service.answer(0, node, {"type": "ts"})["ts"] for node in ("n0", "n1", "n0")] == [0, 1, 2]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"loss": float("nan")}, "loss must be from 0 to 1"),
        ({"faults": ("fire",)}, "choose from partition, kill, pause"),
        ({"faults": ("partition",), "nodes": 1}, "two nodes"),
        ({"schedule": (Fault("kill", 1, 2, ("n9",)),)}, "unknown node 'n9'"),
        ({"schedule": (Fault("kill", 1, 2, ("n0", "n0")),)}, "names a node twice"),
        ({"schedule": (Fault("kill", 1, 2, ("n0",)),) * 2}, "must start after"),
    ],
)
def test_invalid_settings_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(Unusable, match=message):
        Settings(**options)
