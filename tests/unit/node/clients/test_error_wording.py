"""Clients see current wording and no internal names, while frozen errors keep their bytes."""

import re

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.clients.wording import REWORDED_ERRORS, reworded, reworded_within
from comity.node.dispatch import proxy_server
from comity.node.runtime import errors
from comity.store.command_table import INTERNAL

OK = b"+OK\r\n"
GROUP_NAME = re.compile(rb"\bh:\d+")


@pytest.mark.parametrize("frozen", REWORDED_ERRORS)
def test_rewording_keeps_the_error_code_and_fills_every_placeholder(frozen: bytes) -> None:
    text = frozen.removeprefix(b"-").removesuffix(b"\r\n").replace(b"%d", b"7").replace(b"%b", b"orders")
    old = b"-%b\r\n" % text
    new = reworded(old)
    assert new != old
    assert new.split()[0] == old.split()[0]
    assert b"%" not in new
    assert new.index(b"\r\n") == len(new) - 2


def test_a_proxied_reply_that_is_too_large_is_reworded() -> None:
    assert b"too large to proxy" in reworded(proxy_server.REPLY_TOO_LARGE)


def test_a_group_name_becomes_the_name_of_its_keyspace() -> None:
    reply = reworded(b"-CLUSTERDOWN the engine of 'h:24': timed out\r\n")
    assert reply == b"-CLUSTERDOWN external backend of keyspace 'h': timed out\r\n"


def test_errors_in_an_array_are_reworded_and_values_that_look_like_them_are_not() -> None:
    value = b"\r\n" + errors.MOVED
    head = b"*4\r\n$%d\r\n%b\r\n$-1\r\n*1\r\n:1\r\n" % (len(value), value)
    assert reworded_within(head + errors.MOVED) == head + reworded(errors.MOVED)


def test_a_frozen_error_is_reworded_alone_in_a_transaction_and_from_a_script() -> None:
    cluster = Cluster()
    cluster.elect()
    command = ("SSCAN", "s", 0, "MATCH", "*" * 5000)
    assert cluster.call(1, ("SADD", "s", "a")) == b":1\r\n"
    script = ("EVAL", "return redis.call(unpack(ARGV))", 0, *command)
    for commands in ([command], [("MULTI",), command, ("EXEC",)], [script]):
        connection = cluster.connect(1)
        cluster.send(1, connection, *commands)
        cluster.run(50)
        assert b"ERR a pattern can have at most 4096 bytes" in cluster.received(1, connection)


@pytest.mark.slow
def test_errors_and_status_name_the_keyspace_of_a_shard() -> None:
    cluster = Cluster()
    cluster.elect()
    create = ("KEYSPACE", "CREATE", "h", "REPLICATION", "quorum", "SHARDS", 4)
    assert cluster.call(1, create, within_ms=5000) == OK
    assert any(GROUP_NAME.match(name) for name in cluster.hosts[1].router.by_name)
    for key in ("h:a", "h:b", "h:c", "h:d", "h:e"):
        reply = cluster.call(1, ("COMITY.AT", "causal", "GET", key))
        assert reply.startswith(b"-ERR keyspace 'h' (quorum) is not causal")
    assert not GROUP_NAME.search(cluster.call(1, ("COMITY.STATUS", "TEXT")))


@pytest.mark.slow
def test_monitoring_commands_show_no_internal_commands() -> None:
    cluster = Cluster(4)
    cluster.elect()
    assert cluster.call(1, ("CONFIG", "SET", "slowlog-log-slower-than", 0), within_ms=3000) == OK
    monitors = {node: cluster.connect(node) for node in cluster.hosts}
    for node, connection in monitors.items():
        cluster.send(node, connection, ("MONITOR",))
    for key in "abcdef":
        assert cluster.call(1, ("HSET", f"h:{key}", "field", 1), within_ms=500) == b":1\r\n"
    assert cluster.call(1, ("KEYSPACE", "CREATE", "h", "REPLICAS", 1, "SHARDS", 3), within_ms=9000) == OK
    cluster.run(1000)
    for node in cluster.hosts:
        for command in (
            ("HINCRBY", "h:a", "field", 1),
            ("MSET", "h:x", 1, "h:y", 1, "other", 1),
            ("EVAL", "return redis.call('HINCRBY', KEYS[1], 'field', 1)", 1, "h:b"),
        ):
            assert cluster.call(node, command, within_ms=1000)[:1] in (b"+", b":")
    seen = b""
    for node, connection in monitors.items():
        seen += cluster.received(node, connection)
        for command in (
            ("SLOWLOG", "GET", -1),
            ("INFO", "everything"),
            ("LATENCY", "HISTOGRAM"),
            ("COMMAND",),
        ):
            seen += cluster.call(node, command)
    assert b'"HINCRBY" "h:a"' in seen
    assert [name for name in INTERNAL if name in seen.upper()] == []
    assert b"ONCE" not in seen
    assert not GROUP_NAME.search(seen)


@pytest.mark.parametrize("options", ["IDMP producer 1", "idmpauto producer", "MAXLEN ~ 5 IDMP producer 1"])
def test_idempotent_xadd_is_reported_as_unsupported(options):
    cluster = Cluster(3)
    cluster.elect()
    idempotent = ("XADD", "s", *options.split(), "*", "field", "value")
    for node in cluster.hosts:
        assert cluster.call(node, idempotent).startswith(b"-ERR XADD with IDMP or IDMPAUTO is not supported")
    first, second, third = cluster.call(
        1, ("DEL", "s"), idempotent, ("XADD", "s", "*", "a", "b", "IDMP")
    ).splitlines()
    assert (first, b"not supported" in second, b"wrong number" in third) == (b":0", True, True)
