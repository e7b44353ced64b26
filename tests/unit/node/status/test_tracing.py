"""Distributed tracing: a traced request has spans on all nodes, and other requests have none."""

import json
from typing import Any

import pytest
from tests.support.memory_client import Client, started
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

TRACE = "0af7651916cd43dd8448eb211c80319c"
PARENT = f"00-{TRACE}-b7ad6b7169203331-01"


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.elect()
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "0"))
    return cluster


def create(cluster: Cluster, name: str, *args: str) -> None:
    assert cluster.call(1, ("KEYSPACE", "CREATE", name, *args), within_ms=3000) == b"+OK\r\n"
    cluster.run(1000)


def traced(cluster: Cluster, node: int, *command: str) -> list[dict[str, Any]]:
    """Run a command with tracing, and return its spans in order of their start."""
    connection = cluster.connect(node)
    cluster.send(node, connection, ("COMITY.TRACE", PARENT), command)
    cluster.run(200)
    assert cluster.received(node, connection).startswith(b"+OK\r\n")
    fetch_spans(cluster, node)
    return fetch_spans(cluster, node)


def fetch_spans(cluster: Cluster, node: int, trace: str = TRACE) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(
        parse_reply(cluster.call(node, ("COMITY.SPANS", trace)), encoding="utf-8")
    )
    return found


def requests(cluster: Cluster, node: int) -> list[str]:
    """Return the names of the requests that a node has traced, newest first."""
    return [span.name for span in cluster.hosts[node].context.tracer.latest_request_spans(100)]


def path(steps: list[dict[str, Any]], step: dict[str, Any]) -> list[str]:
    """Return the span names on the path from the root span to `step`."""
    above = [each for each in steps if each["span"] == step["parent"]]
    return [*(path(steps, above[0]) if above else []), step["name"]]


def test_write_has_a_wal_span_on_every_node(cluster: Cluster) -> None:
    for node in (1, 2, 3):
        steps = traced(cluster, node, "SET", "a", "1")
        writes = [step for step in steps if step["name"] == "WAL write"]
        assert {step["node"] for step in writes} == {1, 2, 3}
        assert all(path(steps, step) == ["SET", "batch", "entry", "WAL write"] for step in writes)
        for host in cluster.hosts.values():
            host.context.tracer.finished.clear()


def test_proxied_cross_shard_transaction_forms_one_span_tree(cluster: Cluster) -> None:
    create(cluster, "a", "REPLICATION", "raft", "REPLICAS", "1")
    create(cluster, "b", "REPLICATION", "chain", "REPLICAS", "1")
    replica_nodes = {node for node, host in cluster.hosts.items() if set(host.router.replicas) - {0}}
    (third,) = {1, 2, 3} - replica_nodes
    steps = traced(cluster, third, "MSET", "a:x", "1", "b:y", "2")
    known = {step["span"] for step in steps}
    assert [step["name"] for step in steps if step["parent"] not in known] == ["MSET"]
    for name in ("PREPARE", "DECIDE"):
        above = ["MSET", "transaction", name.lower(), "proxy"]
        found = [step for step in steps if step["name"] == name]
        assert {step["node"] for step in found} == replica_nodes
        assert all(path(steps, step) == [*above, name] for step in found)
    assert {step["node"] for step in steps if step["name"] == "WAL write"} == replica_nodes


@pytest.mark.slow_after_first
@pytest.mark.parametrize("replication", ["quorum", "paxos", "gossip", "chain", "primary-backup"])
def test_every_replication_mode_is_traced_and_leaves_no_open_span(cluster: Cluster, replication: str) -> None:
    create(cluster, "k", "REPLICATION", replication)
    for command in (("SET", "k:a", "1"), ("GET", "k:a"), ("DEL", "k:a"), ("LPUSH", "k:a")):
        for host in cluster.hosts.values():
            host.context.tracer.finished.clear()
        steps = traced(cluster, 2, *command)
        names = [step["name"] for step in steps]
        assert command[0] in names
        assert ("WAL write" in names) == (command[0] in ("SET", "DEL"))
    cluster.run(500)
    for host in cluster.hosts.values():
        assert not host.context.tracer.open_spans


@pytest.mark.slow
def test_sampling_traces_one_request_in_n(cluster: Cluster) -> None:
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "10"))
    before = len(requests(cluster, 2))
    for _ in range(200):
        cluster.call(2, ("GET", "a"))
    assert 18 <= len(requests(cluster, 2)) - before <= 22


@pytest.mark.slow
def test_default_sampling_traces_at_most_four_requests_a_second(cluster: Cluster) -> None:
    cluster.call(2, ("CONFIG", "SET", "comity-trace-one-in", "1000"))
    connection = cluster.connect(2)
    cluster.send(2, connection, ("COMITY.CONSISTENCY", "eventual"))
    for expected in (1, 2):
        for _ in range(25):
            cluster.send(2, connection, *[("GET", "a")] * 100)
        assert len(requests(cluster, 2)) == expected
        cluster.run(250)


def test_failed_and_slow_requests_are_traced_without_sampling(cluster: Cluster) -> None:
    cluster.call(2, ("SET", "a", "1"))
    assert requests(cluster, 2) == []
    cluster.call(2, ("LPUSH", "a", "1"))
    (failed,) = cluster.hosts[2].context.tracer.latest_request_spans(1)
    assert (failed.name, failed.failed) == ("LPUSH", "WRONGTYPE")
    leader = cluster.elect()
    cluster.cut = {(leader, peer) for peer in cluster.hosts} | {(peer, leader) for peer in cluster.hosts}
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("SET", "b", "1"))
    cluster.run(200)
    cluster.cut = set()
    cluster.run(3000)
    slow = next(span for span in cluster.hosts[leader].context.tracer.latest_request_spans(1))
    assert slow.name == "SET"
    assert slow.took_us > 100_000


def test_unsampled_traceparent_is_not_traced_and_an_invalid_one_is_rejected(cluster: Cluster) -> None:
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
def test_hot_and_large_keys_are_reported(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.clients.trace_sampler.KEY_SAMPLE_INTERVAL", 61)
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "61"))
    cluster.call(2, ("SET", "large", "x" * 100_000))
    connection = cluster.connect(2)
    for number in range(3000):
        key = "hot" if number % 2 else "large" if number % 20 == 0 else f"cold{number}"
        cluster.send(2, connection, ("GET", key))
        cluster.run(4)
        cluster.received(2, connection)
    found = {key.key: key for key in cluster.hosts[2].cluster_status.local_status().keys}
    assert 0.3 < found["hot"].share < 0.7
    assert found["large"].bytes >= 100_000
    assert not any(key.startswith("cold") for key in found)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(("depth", "trace_one_in"), [(16, 0), (300, 1000), (20, 100)])
@pytest.mark.parametrize("other", [("GET",), ("OBJECT", "ENCODING"), ("INCR",), ("EVAL", "return 1", "1")])
def test_hot_keys_do_not_favour_a_position_in_the_pipeline(depth, trace_one_in, other):
    cluster = started(1)
    client, third = Client(cluster), depth // 3
    client(f"CONFIG SET comity-trace-one-in {trace_one_in}")
    pipeline = [("GET", "first")] * third + [(*other, "last")] * (depth - third)
    for _ in range(15_000 // depth):
        client.pipeline(*pipeline)
    cluster.run(10_000)
    shares = {key.key: key.share for key in cluster.hosts[1].cluster_status.local_status().keys}
    assert shares == pytest.approx({"first": 1 / 3, "last": 2 / 3}, abs=0.15)


@pytest.mark.slow
def test_idle_client_with_a_pending_trace_does_not_cause_sampling_of_others(cluster: Cluster) -> None:
    idle = cluster.connect(2)
    cluster.send(2, idle, ("COMITY.TRACE", PARENT))
    seen: list[object] = []
    keys: Any = cluster.hosts[2].clients.sampler.hot_keys
    keys.sample = lambda _, args: seen.append(args)
    for _ in range(200):
        cluster.call(2, ("GET", "a"))
    assert len(seen) < 6


@pytest.mark.parametrize("last", [("EXEC",), ("CLIENT", "ONCE", "me", "1", "EXEC")])
def test_context_before_multi_traces_the_exec(cluster: Cluster, last: tuple[str, ...]) -> None:
    commands = [("COMITY.TRACE", PARENT), ("MULTI",), ("SET", "a", "1"), ("GET", "a"), last, ("GET", "a")]
    cluster.send(1, cluster.connect(1), *commands)
    cluster.run(200)
    fetch_spans(cluster, 1)
    steps = fetch_spans(cluster, 1)
    assert {path(steps, step)[0] for step in steps} == {"EXEC"}
    assert {step["node"] for step in steps if step["name"] == "WAL write"} == {1, 2, 3}


def test_each_pipelined_command_has_its_own_spans(cluster: Cluster) -> None:
    connection, other = cluster.connect(2), PARENT.replace("0af7", "1af7")
    cluster.send(
        2, connection, ("COMITY.TRACE", PARENT), ("GET", "a"), ("COMITY.TRACE", other), ("SET", "b", "1")
    )
    cluster.run(200)
    fetch_spans(cluster, 2)
    assert "batch" not in [step["name"] for step in fetch_spans(cluster, 2)]
    fetch_spans(cluster, 2, TRACE.replace("0af7", "1af7"))
    steps = fetch_spans(cluster, 2, TRACE.replace("0af7", "1af7"))
    assert {"SET", "batch", "entry"} <= {step["name"] for step in steps}


def test_disconnected_client_leaves_no_open_span(cluster: Cluster) -> None:
    leader = cluster.elect()
    cluster.cut = {(leader, peer) for peer in cluster.hosts} | {(peer, leader) for peer in cluster.hosts}
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("COMITY.TRACE", PARENT), ("SET", "b", "1"))
    cluster.hosts[leader].client_input.on_disconnect(connection)
    cluster.run(300)
    cluster.cut = set()
    cluster.run(8000)
    assert not cluster.hosts[leader].context.tracer.open_spans


def test_script_error_does_not_leak_a_key_into_the_trace(cluster: Cluster) -> None:
    cluster.call(2, ("EVAL", "return {err=KEYS[1]}", 1, "patient:18"))
    (failed,) = cluster.hosts[2].context.tracer.latest_request_spans(1)
    assert failed.failed == "ERR"


def test_pending_wal_spans_are_bounded_when_the_disk_hangs(cluster: Cluster) -> None:
    spans = cluster.hosts[2].context.tracer
    for _ in range(3000):
        spans.trace_wal_write(spans.begin("x").context, "k")
    assert len(spans.awaiting_wal_write) == len(spans.open_spans) == 1000
