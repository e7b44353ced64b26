"""Pipelines get all their replies, however large, wherever their keys are and however full the node is."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

from comity.node.clients import manager, output_room
from comity.node.dispatch import client_input, proxy_server
from comity.node.groups.log import reads
from comity.node.runtime.config import NodeLimits
from comity.store.limits import ReplicatedLimits, StoreLimits

KEYS = [f"k:{number}" for number in range(40)]
VALUES = [b"%04d" % number * 250 for number in range(40)]
GETS = [("GET", key) for key in KEYS]
INCR = ("INCR", "k:count")
PIPELINES = {
    "reads": (GETS * 3, VALUES * 3),
    "reads-then-write": ([*GETS, INCR], [*VALUES, 1]),
    "reads-between-writes": (
        [command for get in GETS * 3 for command in (INCR, get)],
        [reply for count, value in enumerate(VALUES * 3, 1) for reply in (count, value)],
    ),
    "few-writes": ([INCR, *GETS, INCR, *GETS, INCR], [1, *VALUES, 2, *VALUES, 3]),
    "removals": ([("GETDEL", key) for key in KEYS], VALUES),
}


@pytest.fixture(autouse=True)
def small_thresholds(monkeypatch):
    monkeypatch.setattr(proxy_server, "PARTIAL_AFTER_BYTES", 2000)
    for name in ("SMALL_BYTES", "MEDIUM_BYTES"):
        monkeypatch.setattr(output_room, name, 500)
    for module in (client_input, manager, reads):
        monkeypatch.setattr(module, "READ_BYTES_PER_TURN", 4000)


def filled(definition):
    """Return a cluster that has `VALUES` in a keyspace, and a node that proxies to it if any does."""
    bounds = NodeLimits(connection_output_bytes=10_000, waiting_bytes=60_000)
    limits = StoreLimits(replicated=ReplicatedLimits(made_per_entry=8000))
    cluster = Cluster(3, bounds=bounds, limits=limits)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", *definition.split()), within_ms=3000) == b"+OK\r\n"
    cluster.run(1000)
    for key, value in zip(KEYS, VALUES, strict=True):
        assert cluster.call(1, ("SET", key, value)) == b"+OK\r\n"
    cluster.run(50)
    routes = {node: host.router.tables[0].route_key(b"k:0") for node, host in cluster.hosts.items()}
    return cluster, min(routes, key=lambda node: hasattr(routes[node], "machine"))


def replies_to(cluster, node, commands):
    connection = cluster.connect(node)
    cluster.send(node, connection, *commands)
    cluster.run(200)
    return parse_replies(cluster.received(node, connection))


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(
    "definition",
    [
        "REPLICAS 1",
        *(
            pytest.param(each, marks=pytest.mark.slow)
            for each in ("REPLICAS 2", "SHARDS 4", "SHARDS 4 REPLICAS 1", "REPLICATION chain REPLICAS 2")
        ),
    ],
)
@pytest.mark.parametrize("name", PIPELINES)
def test_proxied_or_sharded_pipeline_runs_once_and_in_order(definition, name):
    cluster, node = filled(definition)
    commands, expected = PIPELINES[name]
    assert replies_to(cluster, node, commands) == expected


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
@pytest.mark.parametrize("definition", ["", "REPLICAS 1", "SHARDS 4"])
def test_large_reads_wait_for_room_in_order_while_small_ones_are_answered(definition, level):
    cluster, node = filled(definition)
    room = cluster.hosts[node].clients.output_room
    room.on_measured({0: room.limit_bytes + 1})
    pipelines = [
        ([GETS[0]], [VALUES[0]]),
        ([*GETS, ("PING",), INCR], [*VALUES, b"PONG", 1]),
        ([("MGET", *KEYS[:3])], [VALUES[:3]]),
    ]
    connections = [cluster.connect(node) for _ in pipelines]
    for connection, (commands, _) in zip(connections, pipelines, strict=True):
        cluster.send(node, connection, ("COMITY.CONSISTENCY", level))
        assert cluster.received(node, connection) == b"+OK\r\n"
        cluster.send(node, connection, *commands)
        cluster.run(20)
    assert replies_to(cluster, node, [("SET", "k:a", 1), ("GET", "k:a"), ("GET", "k:count")]) == [
        b"OK",
        b"1",
        None,
    ]
    assert not cluster.hosts[node].clients.has_work, "a waiting read is not repeated"
    assert not cluster.replies.keys() & {(node, each) for each in connections}
    assert list(room.waiting) == connections
    room.on_measured({0: room.limit_bytes})
    assert list(room.waiting) == connections[1:]
    room.on_measured({})
    cluster.turn(node)
    cluster.run(300)
    for connection, (_, expected) in zip(connections, pipelines, strict=True):
        assert parse_replies(cluster.received(node, connection)) == expected
