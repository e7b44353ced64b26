"""What a node says that it can read and write, compared with what its clients get."""

import json
from collections.abc import Callable

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster

from comity.node.commands.node import status_text
from comity.observe.metrics import render
from comity.protocols.engine.contract import Rejected
from comity.simulator.runtime.external_backend import SimulatedEngine

pytestmark = pytest.mark.slow

MODES = (
    *("raft", "raft CONSISTENCY eventual", "raft REPLICAS 1 NODES 3", "chain", "primary-backup"),
    *("primary-backup OPTION mode async NODES 1,2,3", "primary-backup OPTION mode async NODES 2,1,3"),
    *("paxos", "paxos CONSISTENCY eventual", "gossip SHARDS 2", "gossip REPLICAS 2 NODES 2,3"),
    *("quorum", "quorum OPTION n 2", "quorum OPTION r 3 OPTION w 1", "quorum OPTION r 1 OPTION w 2"),
    *("quorum OPTION r 1 OPTION w 1 CONSISTENCY eventual", "engine URL simulated://backend"),
    "quorum OPTION n 2 OPTION r 1 OPTION w 1 OPTION sloppy true",
)


def cluster_with(*commands: str) -> Cluster:
    cluster = Cluster()
    cluster.elect()
    for command in commands:
        assert cluster.call(1, tuple(command.split()), within_ms=5000)[:1] not in b"-", command
    cluster.run(500)
    return cluster


def works_for_all_keys(cluster: Cluster, name: str, command: str, *rest: str) -> bool:
    replies = (cluster.call(1, (command, f"{name}:{command}{key}", *rest), within_ms=900) for key in range(8))
    return all(reply[:1] in (b"+", b"$") for reply in replies)


@pytest.mark.parametrize("users", [[], ["ACL SETUSER shop on >password"]])
def test_status_and_metrics_match_the_replies(users: list[str]) -> None:
    modes = {f"k{number}": mode for number, mode in enumerate(MODES)}
    cluster = cluster_with(*(f"KEYSPACE CREATE {name} REPLICATION {modes[name]}" for name in modes), *users)
    host = cluster.hosts[1]
    assert not any(each.is_faulty for each in host.readiness.availability().values())
    for node in (3, 2):
        cluster.kill(node)
        cluster.run(5000)
        shown, metrics = host.status()["availability"], render(host)
        assert shown == host.cluster_status.to_json()["availability"]
        for name in ("default", *modes):
            reads = works_for_all_keys(cluster, name, "GET")
            writes = works_for_all_keys(cluster, name, "SET", "v")
            assert (shown[name]["reads"], shown[name]["writes"]) == (reads, writes), (node, modes.get(name))
            assert f'comity_keyspace_readable{{keyspace="{name}"}} {reads:.1f}' in metrics
            assert f'comity_keyspace_writable{{keyspace="{name}"}} {writes:.1f}' in metrics
    assert "cannot read or write default" in status_text(host.status())


def test_write_block_is_shown_but_is_no_fault() -> None:
    shown = cluster_with("COMITY.WRITES BLOCK").hosts[1].readiness.availability()["default"]
    assert (shown.reads, shown.writes, shown.is_faulty) == (True, False, False)


def test_alert_fires_without_a_majority_is_resent_after_a_failure_and_resolves() -> None:
    cluster = cluster_with(
        "KEYSPACE CREATE carts REPLICATION gossip", "CONFIG SET comity-alert-to https://alerts.example/hook"
    )
    host = cluster.hosts[1]
    firing: list[bool] = []

    def notify(_addresses: str, message: bytes, done: Callable[[bool], None]) -> None:
        if (alert := json.loads(message))["alert"] == "keyspace-unavailable":
            firing.append(alert["firing"])
        done(len(firing) > 1)

    host.alerts._outbox.send = notify
    host.alerts.start()
    cluster.kill(2)
    cluster.kill(3)
    cluster.run(14_000)
    assert not firing
    cluster.run(25_000)
    (alert,) = host.cluster_status.to_json()["alerts"]
    assert alert["text"] == "cannot read or write default: the replica has no leader known to this node"
    cluster.start(2)
    cluster.run(10_000)
    assert firing == [True, True, False]
    assert not host.cluster_status.to_json()["alerts"]


@pytest.mark.parametrize("charters_only", [False, True])
def test_byzantine_keyspace_is_available_while_signed_requests_succeed(charters_only: bool) -> None:
    cluster = ByzantineCluster()
    cluster.charters_only = charters_only
    cluster.restart_all()
    cluster.run(1000)
    for node, works in ((4, True), (3, False)):
        cluster.kill(node)
        cluster.run(3000)
        assert bool(cluster.order("SET vault:a 1")) == works
        shown = cluster.hosts[1].readiness.availability()
        assert (shown["vault"].writes, "default" in shown) == (works, not charters_only)


@pytest.mark.parametrize("expiry", [False, True])
def test_idle_node_learns_that_its_backend_is_back(expiry: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise Rejected("out of order")

    monkeypatch.setattr(SimulatedEngine, "abilities", SimulatedEngine.abilities._replace(expiry=expiry))
    cluster = cluster_with("KEYSPACE CREATE k REPLICATION engine URL simulated://backend")
    assert works_for_all_keys(cluster, "k", "GET")
    cluster.run(3000)
    with monkeypatch.context() as patch:
        for name in ("read", "scan", "snapshot"):
            patch.setattr(cluster.foreign, name, fail)
        assert not works_for_all_keys(cluster, "k", "GET")
        assert cluster.hosts[1].readiness.availability()["k"].is_faulty
    cluster.run(3000)
    assert not cluster.hosts[1].readiness.availability()["k"].is_faulty
