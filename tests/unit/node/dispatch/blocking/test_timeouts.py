"""A blocking command replies null only if an attempt was executed and found nothing."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import HELD, MOVED, NO_QUORUM
from comity.units import MILLISECOND_NS

DEADLINE_MS = 300
NULL = b"*-1\r\n"
COMMANDS = [
    "BLPOP q:l 0.02",
    "BRPOP q:l 0.02",
    "BLMOVE q:l q:m LEFT RIGHT 0.02",
    "BRPOPLPUSH q:l q:m 0.02",
    "BLMPOP 0.02 1 q:l LEFT",
    "BZPOPMIN q:z 0.02",
    "BZPOPMAX q:z 0.02",
    "BZMPOP 0.02 1 q:z MIN",
    "XREAD BLOCK 20 STREAMS q:s 0",
    "XREADGROUP GROUP g c BLOCK 20 STREAMS q:s >",
]


def cluster_with(replication: str, nodes: int = 1) -> Cluster:
    cluster = settled_cluster(
        Cluster(nodes, bounds=NodeLimits(request_deadline_ns=DEADLINE_MS * MILLISECOND_NS))
    )
    create = ("KEYSPACE", "CREATE", "q", "REPLICATION", replication, "REPLICAS", 1)
    assert cluster.call(1, create, within_ms=5000) == b"+OK\r\n"
    return cluster


@pytest.fixture(scope="module")
def shared() -> Cluster:
    return cluster_with("raft")


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    for command in (
        "DEL q:l q:m q:z q:s",
        "RPUSH q:l job",
        "ZADD q:z 1 job",
        "XADD q:s 1-1 f job",
        "XGROUP CREATE q:s g 0",
    ):
        assert not shared.call(1, tuple(command.split())).startswith(b"-")
    return shared


@contextmanager
def refusing(cluster: Cluster, node: int = 1, error: bytes = HELD) -> Iterator[Callable[[bytes], None]]:
    """Have a node refuse all attempts with `error`. Yield a function that changes the error."""
    errors = [error]
    with pytest.MonkeyPatch.context() as patch:
        admission = cluster.hosts[node].blocked_clients.admission
        patch.setattr(type(admission), "rejection", lambda *_: errors[-1])
        yield errors.append


def send(cluster: Cluster, command: str, node: int = 1) -> int:
    client = cluster.connect(node)
    cluster.send(node, client, tuple(command.split()))
    return client


@pytest.mark.parametrize("error", [HELD, MOVED], ids=["held", "moved"])
@pytest.mark.parametrize("command", COMMANDS)
def test_postponed_command_outlasts_its_timeout_and_gets_the_data(
    cluster: Cluster, command: str, error: bytes
) -> None:
    with refusing(cluster, error=error):
        client = send(cluster, command)
        cluster.run(60)
    assert cluster.received(1, client) == b""
    cluster.run(60)
    assert b"job" in cluster.received(1, client)


@pytest.mark.parametrize("replication", ["raft", "chain", "primary-backup", "paxos"])
def test_postponed_pop_gets_the_data_with_and_without_a_local_replica(replication: str) -> None:
    cluster = cluster_with(replication, nodes=2)
    for node in (1, 2):
        assert cluster.call(node, ("RPUSH", "q:l", "job"), within_ms=1000) == b":1\r\n"
        with refusing(cluster, node):
            client = send(cluster, "BLPOP q:l 0.02", node)
            cluster.run(60)
        cluster.run(100)
        assert b"job" in cluster.received(node, client)


@pytest.mark.slow
def test_pops_during_a_reshard_never_find_a_filled_list_empty() -> None:
    cluster = cluster_with("raft", nodes=3)
    assert cluster.call(1, ("RPUSH", "q:l", *range(2000)), within_ms=1000) == b":2000\r\n"
    cluster.send(1, cluster.connect(1), ("KEYSPACE", "ALTER", "q", "SHARDS", 3))
    clients = []
    for step in range(300):
        clients.append((1 + step % 3, send(cluster, "BLPOP q:l 0.001", 1 + step % 3)))
        cluster.run(2)
    cluster.run(DEADLINE_MS)
    assert {cluster.received(*client)[:4] for client in clients} == {b"*2\r\n"}


@pytest.mark.parametrize("later", [HELD, NO_QUORUM], ids=["held", "no quorum"])
def test_command_that_is_never_executed_ends_with_an_error(cluster: Cluster, later: bytes) -> None:
    with refusing(cluster) as refuse_with:
        client = send(cluster, "BLPOP q:l 0.02")
        refuse_with(later)
        cluster.run(DEADLINE_MS + 100)
    assert cluster.received(1, client).startswith((b"-TRYAGAIN", b"-CLUSTERDOWN"))
    assert cluster.call(1, ("LLEN", "q:l")) == b":1\r\n"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("BLPOP q:empty 0.02", NULL),
        ("XREAD BLOCK 20 STREAMS q:s $", NULL),
        ("BLPOP q:z 0.02", b"-WRONGTYPE"),
        ("BLPOP q:l soon", b"-ERR timeout"),
    ],
)
def test_postponed_command_gets_the_result_of_its_execution(
    cluster: Cluster, command: str, expected: bytes
) -> None:
    with refusing(cluster):
        client = send(cluster, command)
        cluster.run(60)
    assert cluster.received(1, client) == b""
    cluster.run(60)
    assert cluster.received(1, client).startswith(expected)


def test_command_that_has_found_nothing_times_out_although_its_retry_is_postponed(cluster: Cluster) -> None:
    client = send(cluster, "BLPOP q:m 0.04")
    cluster.run(5)
    with refusing(cluster):
        cluster.call(1, ("RPUSH", "q:m", "job"))
        cluster.run(40)
    assert cluster.received(1, client) == NULL


@pytest.mark.parametrize(("kind", "code"), [("TIMEOUT", b"-TRYAGAIN"), ("ERROR", b"-UNBLOCKED")])
def test_unblocking_a_command_that_was_never_executed_is_an_error(
    cluster: Cluster, kind: str, code: bytes
) -> None:
    with refusing(cluster):
        client = send(cluster, "BLPOP q:l 0")
        assert cluster.call(1, ("CLIENT", "UNBLOCK", client, kind)) == b":1\r\n"
    assert cluster.received(1, client).startswith(code)
