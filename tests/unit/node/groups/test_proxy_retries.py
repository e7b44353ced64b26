"""Proxied commands are retried safely when their replica crashes or their keys migrate."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.clients.command_info import LOG
from comity.node.clients.request import ClientRequest
from comity.node.groups.idempotency import InflightRequest
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.errors import INDETERMINATE, MOVED, STOPPING


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("replication", ["raft", "chain"])
def test_proxied_increment_executes_once_when_a_replica_crashes(replication: str) -> None:
    cluster = Cluster(5)
    leader = cluster.elect()
    assert leader == 1
    create = ("KEYSPACE", "CREATE", "o", "REPLICATION", replication, "REPLICAS", "3", "NODES", "3,4,5")
    assert cluster.call(1, create, within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    clients = [cluster.connect(node) for node in (1, 2) for _ in range(6)]
    done = 0
    for round_ in range(4):
        for index, connection in enumerate(clients):
            cluster.send(1 + index // 6, connection, ("INCR", "o:count"))
        if round_ == 2:
            cluster.kill(3)
        cluster.run(3000)
        for index, connection in enumerate(clients):
            reply = cluster.received(1 + index // 6, connection)
            assert reply.startswith(b":"), reply
            done += 1
    assert cluster.call(1, ("GET", "o:count"), within_ms=1000).endswith(b"\r\n%d\r\n" % done)


@pytest.mark.slow
def test_commands_that_hit_a_migration_freeze_execute_at_the_target() -> None:
    cluster = Cluster(5)
    cluster.elect()
    create = ("KEYSPACE", "CREATE", "o", "REPLICAS", "3", "NODES", "3,4,5")
    assert cluster.call(1, create, within_ms=3000) == b"+OK\r\n"
    admin = cluster.connect(1)
    clients = [cluster.connect(2) for _ in range(10)]
    cluster.send(1, admin, ("KEYSPACE", "ALTER", "o", "REPLICATION", "chain"))
    for number in range(60):
        for connection in clients:
            cluster.send(2, connection, ("SET", "o:key", number))
        cluster.run(2)
    cluster.run(1000)
    for connection in clients:
        assert cluster.received(2, connection) == b"+OK\r\n" * 60


@pytest.mark.slow
def test_failed_proxied_commands_do_not_grow_the_deduplication_table() -> None:
    cluster = Cluster(5)
    cluster.elect()
    create = ("KEYSPACE", "CREATE", "o", "REPLICAS", "3", "NODES", "3,4,5")
    assert cluster.call(1, create, within_ms=3000) == b"+OK\r\n"
    assert cluster.call(1, ("SET", "o:text", "x"), within_ms=1000) == b"+OK\r\n"
    for _ in range(50):
        assert cluster.call(1, ("LPUSH", "o:text", "y"), within_ms=1000).startswith(b"-WRONGTYPE")
    group = cluster.hosts[3].router.tables[0].route_key(b"o:text")
    assert isinstance(group, LogReplica)
    assert len(group.machine.context.clients) <= 2


def test_rejection_of_a_retried_write_becomes_indeterminate() -> None:
    cluster = Cluster(1)
    cluster.elect()
    host = cluster.hosts[1]
    connection = host.clients.connections[cluster.connect(1)]
    once = [b"CLIENT", b"ONCE", b"somebody", b"1", b"INCR", b"a"]
    commands, routes = [[b"INCR", b"a"], [b"GET", b"a"], once], host.admission.command_index.by_name
    lookups = [(routes[args[0]], args, [b"a"]) for args in commands]
    run = ClientRequest(
        connection, host.default, lookups[0][0], LOG, "", commands, 0, count=3, validated=lookups
    )
    request = InflightRequest(run, 2, commands, retryable=True)
    assert request.checked_replies([STOPPING] * 3) == [STOPPING] * 3
    request.retried = True
    assert request.checked_replies([STOPPING] * 3) == [INDETERMINATE, STOPPING, INDETERMINATE]
    assert request.checked_replies([MOVED] * 3) == [MOVED] * 3


def test_command_returned_by_other_nodes_is_indeterminate_when_rejected_locally() -> None:
    cluster = Cluster(1)
    cluster.elect()
    host, number = cluster.hosts[1], cluster.connect(1)
    connection = host.clients.connections[number]
    once = [b"CLIENT", b"ONCE", b"somebody", b"1", b"INCR", b"a"]
    connection.mark_maybe_executed([once])
    connection.outstanding = 1
    host.context.drained, host.context.admission_epoch = True, host.context.admission_epoch + 1
    host.clients.requeue_commands(connection, [once])
    cluster.turn(1)
    cluster.send(1, number, ("CLIENT", "ONCE", "somebody", 2, "INCR", "a"))
    cluster.run(10)
    first, second = cluster.received(1, number).splitlines()
    assert first.startswith(b"-INDETERMINATE")
    assert second.startswith(b"-TRYAGAIN")
    for _ in range(100):  # Completed commands leave no record.
        connection.mark_maybe_executed([once])
    assert len(connection.maybe_executed) == 1


INCR_SCRIPT = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "k:a")


@pytest.mark.parametrize(
    "commands",
    [
        [("INCR", "k:a")],
        [("WATCH", "k:a")],
        [("MULTI",), ("INCR", "k:a"), ("EXEC",)],
        [INCR_SCRIPT],
        [INCR_SCRIPT, INCR_SCRIPT, ("DECR", "k:a")],
        [("EVAL_RO", "return 1 - redis.call('EXISTS', KEYS[1])", 1, "k:a")],
    ],
    ids=["command", "watch", "transaction", "script", "scripts", "reading"],
)
def test_client_of_another_node_waits_for_a_stopping_replica(commands: list[tuple[str, ...]]) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert (
        cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICAS", 1, "NODES", 3), within_ms=3000) == b"+OK\r\n"
    )
    cluster.run(500)
    context, connection = cluster.hosts[3].context, cluster.connect(2)
    context.drained, context.admission_epoch = True, context.admission_epoch + 1
    cluster.send(2, connection, *commands)
    cluster.run(100)
    context.drained, context.admission_epoch = False, context.admission_epoch + 1
    cluster.run(500)
    assert cluster.received(2, connection).endswith((b":1\r\n", b"+OK\r\n"))
