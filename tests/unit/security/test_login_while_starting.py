"""A node that may not know all users yet does not tell a client that its password is wrong."""

import pytest
from tests.support.acl_cluster import AclCluster


@pytest.mark.slow
def test_starting_node_asks_an_unknown_user_to_retry() -> None:
    cluster = AclCluster()
    cluster.kill(3)
    cluster.run(2000)
    cluster.run_ok(1, "ACL", "SETUSER", "late", "on", ">secret", "+@all")
    cluster.start(3)
    connection = cluster.connect(3)
    assert cluster.ask(3, connection, "AUTH", "late", "secret").startswith(b"-LOADING")
    cluster.run(2000)
    assert cluster.ask(3, connection, "AUTH", "late", "wrong").startswith(b"-WRONGPASS")
    assert cluster.ask(3, connection, "AUTH", "late", "secret") == b"+OK\r\n"
