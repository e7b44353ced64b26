"""Catalogue commands wait, as data commands do, while the `default` group is frozen for a migration."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.units import MILLISECOND_NS

NODE = 1
OK = b"+OK\r\n"
PONG = b"+PONG\r\n"
UNKNOWN_KEYSPACE = ("KEYSPACE", "INFO", "missing")


@pytest.fixture
def cluster() -> Cluster:
    return settled_cluster(Cluster(3))


@contextmanager
def frozen(cluster: Cluster) -> Iterator[None]:
    """Make the node's `default` replica report a freeze. A real one ends too soon to send commands in."""
    default = cluster.hosts[NODE].default
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(default), "frozen", property(lambda replica: replica is default))
        yield


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "reply"),
    [
        (("KEYSPACE", "CREATE", "orders"), OK),
        (("CONFIG", "SET", "timeout", "600"), OK),
        (("ACL", "SETUSER", "app", "on"), OK),
        (UNKNOWN_KEYSPACE, b"-ERR there is no keyspace"),
    ],
)
def test_command_waits_for_the_freeze_to_end(
    cluster: Cluster, command: tuple[str, ...], reply: bytes
) -> None:
    connection = cluster.connect(NODE)
    with frozen(cluster):
        cluster.send(NODE, connection, command, ("PING",))
        cluster.run(50)
        assert cluster.received(NODE, connection) == b""

    cluster.run(3000)
    received = cluster.received(NODE, connection)
    assert received.startswith(reply)
    assert received.splitlines(keepends=True)[1:] == [PONG]


def test_keyspace_lookup_waits_if_the_freeze_begins_during_its_read(cluster: Cluster) -> None:
    host, connection = cluster.hosts[NODE], cluster.connect(NODE)
    host.client_input.on_data(connection, encode(UNKNOWN_KEYSPACE))  # No turn yet, so the read stays queued.
    with frozen(cluster):
        host.default.requeue_unsent()
        cluster.turn(NODE)
        cluster.run(50)
        assert cluster.received(NODE, connection) == b""

    cluster.run(100)
    assert cluster.received(NODE, connection).startswith(b"-ERR there is no keyspace")


def test_command_fails_if_the_freeze_outlasts_the_request_deadline(cluster: Cluster) -> None:
    host, connection = cluster.hosts[NODE], cluster.connect(NODE)
    deadline_ms = host.context.bounds.request_deadline_ns // MILLISECOND_NS
    with frozen(cluster):
        cluster.send(NODE, connection, ("CONFIG", "SET", "timeout", "600"))
        cluster.run(deadline_ms - 50)
        assert cluster.received(NODE, connection) == b""

        cluster.run(100)
        assert cluster.received(NODE, connection).startswith(b"-TRYAGAIN")
    assert "timeout" not in host.metadata_group.catalogue.settings
