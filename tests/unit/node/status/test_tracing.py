"""A traced request shows where its time went, over all nodes; the others cost nothing."""

from __future__ import annotations

import json
from typing import Any

import hiredis
import pytest
from tests.support.memory_cluster import Cluster

TRACE = "0af7651916cd43dd8448eb211c80319c"
PARENT = f"00-{TRACE}-b7ad6b7169203331-01"


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.elect()
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "0"))
    return cluster


def create(cluster: Cluster, name: str, *words: str) -> None:
    assert cluster.call(1, ("KEYSPACE", "CREATE", name, *words), within_ms=3000) == b"+OK\r\n"
    cluster.run(1000)


def traced(cluster: Cluster, node: int, *command: str) -> list[dict[str, Any]]:
    """The steps of a command, in the order in which they began."""
    connection = cluster.connect(node)
    cluster.send(node, connection, ("COMITY.TRACE", PARENT), command)
    cluster.run(200)
    assert cluster.received(node, connection).startswith(b"+OK\r\n")
    told(cluster, node)
    return told(cluster, node)


def told(cluster: Cluster, node: int, trace: str = TRACE) -> list[dict[str, Any]]:
    reader = hiredis.Reader(encoding="utf-8")
    reader.feed(cluster.call(node, ("COMITY.SPANS", trace)))
    found: list[dict[str, Any]] = json.loads(reader.gets())
    return found


def requests(cluster: Cluster, node: int) -> list[str]:
    """What was traced of the clients of a node, the newest first."""
    return [span.name for span in cluster.hosts[node].context.spans.newest(100)]


def path(steps: list[dict[str, Any]], step: dict[str, Any]) -> list[str]:
    """The names from the request to a step."""
    above = [each for each in steps if each["span"] == step["parent"]]
    return [*(path(steps, above[0]) if above else []), step["name"]]


def test_a_write_is_followed_to_the_disk_of_every_node(cluster: Cluster) -> None:
    for node in (1, 2, 3):
        steps = traced(cluster, node, "SET", "a", "1")
        writes = [step for step in steps if step["name"] == "WAL write"]
        assert {step["node"] for step in writes} == {1, 2, 3}
        assert all(path(steps, step) == ["SET", "batch", "entry", "WAL write"] for step in writes)
        for host in cluster.hosts.values():
            host.context.spans.kept.clear()


def test_a_transaction_over_two_shards_relayed_by_a_third_node_is_one_tree(cluster: Cluster) -> None:
    create(cluster, "a", "REPLICATION", "raft", "REPLICAS", "1")
    create(cluster, "b", "REPLICATION", "chain", "REPLICAS", "1")
    holders = {node for node, host in cluster.hosts.items() if set(host.directory.replicas) - {0}}
    (third,) = {1, 2, 3} - holders
    steps = traced(cluster, third, "MSET", "a:x", "1", "b:y", "2")
    known = {step["span"] for step in steps}
    assert [step["name"] for step in steps if step["parent"] not in known] == ["MSET"]
    for name in ("PREPARE", "DECIDE"):
        above = ["MSET", "transaction", name.lower(), "proxy"]
        found = [step for step in steps if step["name"] == name]
        assert {step["node"] for step in found} == holders
        assert all(path(steps, step) == [*above, name] for step in found)
    assert {step["node"] for step in steps if step["name"] == "WAL write"} == holders


@pytest.mark.parametrize("replication", ["quorum", "paxos", "gossip", "chain", "primary-backup"])
def test_commands_of_every_kind_of_keyspace_are_traced_and_none_stays_open(
    cluster: Cluster, replication: str
) -> None:
    create(cluster, "k", "REPLICATION", replication)
    for command in (("SET", "k:a", "1"), ("GET", "k:a"), ("DEL", "k:a"), ("LPUSH", "k:a")):
        for host in cluster.hosts.values():
            host.context.spans.kept.clear()
        steps = traced(cluster, 2, *command)
        names = [step["name"] for step in steps]
        assert command[0] in names
        assert ("WAL write" in names) == (command[0] in ("SET", "DEL"))
    cluster.run(500)
    for host in cluster.hosts.values():
        assert not host.context.spans.open


def test_one_in_so_many_is_traced(cluster: Cluster) -> None:
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "10"))
    before = len(requests(cluster, 2))
    for _ in range(200):
        cluster.call(2, ("GET", "a"))
    assert 18 <= len(requests(cluster, 2)) - before <= 22


def test_what_fails_or_is_slow_is_traced_although_nobody_has_asked(cluster: Cluster) -> None:
    cluster.call(2, ("SET", "a", "1"))
    assert requests(cluster, 2) == []
    cluster.call(2, ("LPUSH", "a", "1"))
    (failed,) = cluster.hosts[2].context.spans.newest(1)
    assert (failed.name, failed.failed) == ("LPUSH", "WRONGTYPE")
    leader = cluster.elect()
    cluster.cut = {(leader, peer) for peer in cluster.hosts} | {(peer, leader) for peer in cluster.hosts}
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("SET", "b", "1"))
    cluster.run(200)
    cluster.cut = set()
    cluster.run(3000)
    slow = next(span for span in cluster.hosts[leader].context.spans.newest(1))
    assert slow.name == "SET"
    assert slow.took_us > 100_000


def test_a_context_that_is_not_sampled_or_no_context_is_not_traced(cluster: Cluster) -> None:
    connection = cluster.connect(2)
    cluster.send(2, connection, ("COMITY.TRACE", PARENT[:-1] + "0"), ("GET", "a"))
    cluster.run(50)
    assert requests(cluster, 2) == []
    for wrong in (
        "",
        "00-1-2-01",
        PARENT + "-more",
        PARENT.replace(TRACE, "0" * 32),
        "ff" + PARENT[2:],
        "x" * 9000,
    ):
        assert cluster.call(2, ("COMITY.TRACE", wrong)).startswith(b"-ERR invalid traceparent")
    assert cluster.call(2, ("COMITY.SPANS", "x")).startswith(b"-ERR ")


@pytest.mark.slow
def test_hot_and_large_keys_are_told(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.clients.trace_sampler.LOOK_AT", 61)
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "61"))
    cluster.call(2, ("SET", "large", "x" * 100_000))
    connection = cluster.connect(2)
    for number in range(3000):
        key = "hot" if number % 2 else "large" if number % 20 == 0 else f"cold{number}"
        cluster.send(2, connection, ("GET", key))
        cluster.run(4)
    found = {key.key: key for key in cluster.hosts[2].sights.mine().keys}
    assert 0.3 < found["hot"].share < 0.7
    assert found["large"].bytes >= 100_000
    assert not any(key.startswith("cold") for key in found)


def test_a_client_that_wants_a_trace_and_says_no_more_has_nobody_else_looked_at(cluster: Cluster) -> None:
    idle = cluster.connect(2)
    cluster.send(2, idle, ("COMITY.TRACE", PARENT))
    seen: list[object] = []
    keys: Any = cluster.hosts[2].clients.traced.keys
    keys.look = seen.append
    for _ in range(200):
        cluster.call(2, ("GET", "a"))
    assert len(seen) < 6


def test_each_command_of_a_pipeline_has_its_own_steps(cluster: Cluster) -> None:
    connection, other = cluster.connect(2), PARENT.replace("0af7", "1af7")
    cluster.send(
        2, connection, ("COMITY.TRACE", PARENT), ("GET", "a"), ("COMITY.TRACE", other), ("SET", "b", "1")
    )
    cluster.run(200)
    told(cluster, 2)
    assert "batch" not in [step["name"] for step in told(cluster, 2)]
    told(cluster, 2, TRACE.replace("0af7", "1af7"))
    steps = told(cluster, 2, TRACE.replace("0af7", "1af7"))
    assert {"SET", "batch", "entry"} <= {step["name"] for step in steps}


def test_nothing_stays_open_of_a_client_that_is_gone(cluster: Cluster) -> None:
    leader = cluster.elect()
    cluster.cut = {(leader, peer) for peer in cluster.hosts} | {(peer, leader) for peer in cluster.hosts}
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("COMITY.TRACE", PARENT), ("SET", "b", "1"))
    cluster.hosts[leader].client_input.disconnected(connection)
    cluster.run(300)
    cluster.cut = set()
    cluster.run(8000)
    assert not cluster.hosts[leader].context.spans.open


def test_no_key_gets_into_a_trace_through_the_error_of_a_script(cluster: Cluster) -> None:
    cluster.call(2, ("EVAL", "return {err=KEYS[1]}", 1, "patient:18"))
    (failed,) = cluster.hosts[2].context.spans.newest(1)
    assert failed.failed == "ERR"


def test_marks_of_a_node_whose_disk_hangs_are_bounded(cluster: Cluster) -> None:
    spans = cluster.hosts[2].context.spans
    for _ in range(3000):
        spans.write(spans.begin("x").mark, "k")
    assert len(spans.unwritten) == len(spans.open) == 1000
