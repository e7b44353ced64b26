"""Byzantine and leaderless replicas catch up under writes, at a round trip of 60 ms."""

from itertools import count

import pytest
from msgspec.structs import replace
from tests.support import byzantine_cluster
from tests.support.memory_client import OK, Client
from tests.support.narrow_cluster import NarrowCluster
from tests.support.settled_cluster import settled_cluster

from comity.node.groups import backlogs as stored_backlogs
from comity.version import ALLOW_ANY_ORDER

pytestmark = pytest.mark.slow

ROUND_TRIP_MS = 60
VALUE = "v" * 1000


class NarrowByzantineCluster(NarrowCluster, byzantine_cluster.ByzantineCluster):
    """Four Byzantine replicas on shaped links."""


def connect_as_importer(cluster):
    """Return a connection whose pipelines write their keys in parallel."""
    client = Client(cluster, 1)
    assert client(ALLOW_ANY_ORDER) == OK
    return client


def fill(cluster, keys):
    client = connect_as_importer(cluster)
    for start in range(0, keys, 50):
        commands = [f"SET vault:{number} {VALUE}" for number in range(start, start + 50)]
        assert client.pipeline(*commands) == [OK] * 50


def write_until(cluster, is_done, max_round_trips):
    """Write 8 KB in each round trip until a condition holds."""
    connection, numbers = connect_as_importer(cluster).connection, count()
    for _ in range(max_round_trips):
        cluster.send(1, connection, *[("SET", f"vault:{next(numbers)}", VALUE.upper()) for _ in range(8)])
        cluster.run(ROUND_TRIP_MS)
        if is_done():
            assert set(cluster.received(1, connection).split()) == {b"+OK"}
            return
    pytest.fail(f"the replica has not caught up in {max_round_trips} round trips")


def test_byzantine_replica_catches_up_although_writes_outrun_the_log(monkeypatch):
    options = byzantine_cluster.SMALL_LOG_OPTIONS
    options = replace(options, chunk_bytes=4096, keep_log_bytes=16_384, max_log_bytes=16_384)
    monkeypatch.setattr(byzantine_cluster, "SMALL_LOG_OPTIONS", options)
    cluster = NarrowByzantineCluster(open_=True)
    cluster.run(3000)
    cluster.kill(4)
    fill(cluster, 2000)
    cluster.run(2000)
    cluster.shape(100, ROUND_TRIP_MS)
    cluster.start(4)
    source, target, backlogs = cluster.log(1), cluster.log(4), []

    def has_caught_up():
        backlogs.append(source.core.stored_backlog_bytes())
        return target.machine.applied >= source.machine.applied

    write_until(cluster, has_caught_up, 100)
    assert max(backlogs) > options.max_log_bytes
    cluster.run(12_000)
    assert target.digest() == source.digest()
    assert not source.core.stored_backlog_bytes()


def test_byzantine_replica_needs_only_the_log_although_the_others_restarted(monkeypatch):
    monkeypatch.setattr(stored_backlogs, "LARGE_SHARD_BYTES", 1)
    cluster = NarrowByzantineCluster(open_=True)
    cluster.run(3000)
    fill(cluster, 500)
    cluster.run(1000)
    height, generation = cluster.log(4).machine.applied, cluster.log(4).machine.stats()["generation"]
    cluster.kill(4)
    fill(cluster, 300)
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(2000)
        assert cluster.log(node).compaction_index() > height
    cluster.start(4)
    cluster.run(5000)
    assert cluster.log(4).digest() == cluster.log(1).digest()
    assert cluster.log(4).machine.stats()["generation"] == generation


@pytest.mark.soak_after_first
@pytest.mark.parametrize(
    "mode",
    [
        "gossip OPTION max_message_bytes 4096 OPTION max_buffer_bytes 4096",
        "paxos",
        "quorum",
    ],
    ids=["gossip", "paxos", "quorum"],
)
def test_leaderless_replica_is_replaced_in_few_round_trips(mode):
    cluster = settled_cluster(NarrowCluster(4))
    assert Client(cluster)(f"KEYSPACE CREATE vault REPLICAS 3 NODES 1,2,3 REPLICATION {mode}") == OK
    cluster.run(1500)
    fill(cluster, 1500)
    cluster.run(1500)
    cluster.shape(100, ROUND_TRIP_MS)
    assert cluster.call(1, ("KEYSPACE", "ALTER", "vault", "NODES", "1,2,4"), within_ms=2000) == b"+OK\r\n"

    min_keys = 0 if "paxos" in mode else 1500  # Paxos copies only what a new majority lacks.

    def is_replaced():
        return any(
            set(replica.view.everyone()) == {1, 2, 4} and replica.count_keys()[0] >= min_keys
            for replica in cluster.hosts[4].router.replicas.values()
            if not replica.has_log
        )

    write_until(cluster, is_replaced, 20 if mode == "paxos" else 70)
