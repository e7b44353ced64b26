"""Transactions during which the node's ACL lease expires."""

from __future__ import annotations

import pytest
from tests.support.acl_cluster import AclCluster
from tests.support.memory_cluster import encode


def test_select_of_a_committed_transaction_succeeds_without_a_lease() -> None:
    cluster = AclCluster()
    connection = cluster.login(2)
    for command in ("SELECT 1", "SET app:k 0", "SELECT 0", "MULTI", "SELECT 1", "INCR app:k"):
        assert cluster.ask(2, connection, *command.split())[:1] == b"+"
    cluster.hosts[2].client_input.on_data(connection, encode(("EXEC",)))  # Without the turn that commits it.
    cluster.hosts[2].access.expire_lease()
    cluster.run(2000)
    assert cluster.received(2, connection) == b"*2\r\n+OK\r\n:1\r\n"
    assert cluster.ask(2, connection, "GET", "app:k") == b"$1\r\n1\r\n"


@pytest.mark.parametrize("last", ["EXEC", "CLIENT ONCE c 1 EXEC", "DISCARD"])
def test_transaction_ends_without_a_lease(last: str) -> None:
    cluster = AclCluster()
    connection = cluster.login(2)
    for command in ("MULTI", "INCR app:k"):
        assert cluster.ask(2, connection, *command.split())[:1] == b"+"
    cluster.hosts[2].access.expire_lease()
    reply = cluster.ask(2, connection, *last.split())
    assert reply.startswith(b"+OK" if last == "DISCARD" else b"-CLUSTERDOWN")
    cluster.run(2000)
    assert cluster.ask(2, connection, "GET", "app:k") == b"$-1\r\n"


def test_transaction_that_begins_without_a_lease_stays_atomic() -> None:
    cluster = AclCluster()
    connection = cluster.login(2)
    cluster.hosts[2].access.expire_lease()
    cluster.send(2, connection, ("MULTI",), ("INCR", "app:a"))
    cluster.run(2000)
    assert cluster.received(2, connection).startswith(b"+OK\r\n-CLUSTERDOWN")
    assert cluster.ask(2, connection, "INCR", "app:b") == b"+QUEUED\r\n"
    assert cluster.ask(2, connection, "EXEC").startswith(b"-EXECABORT")
