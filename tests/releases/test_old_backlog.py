"""Release ad57317c kept its backlog in the storage engine, where this version keeps WAL segments."""

from contextlib import suppress
from random import Random

import pytest
from tests.releases.old_sources import SEVENTH, environment_of
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

from comity.chaos.cluster import connect
from comity.units import MIB

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.stable_leader]

KEYS, VALUE_BYTES = 72, MIB // 4
DATA_BYTES = KEYS * VALUE_BYTES
"""Just enough for a standing backlog."""
SHORT_LOGS = {
    "COMITY_BOUNDS_SEGMENT_BYTES": str(MIB),
    "COMITY_BOUNDS_LOG_BYTES": str(4 * MIB),
    "COMITY_RAFT_KEEP_LOG_BYTES": "1000",
    "COMITY_RAFT_MAX_LOG_BYTES": str(MIB),
}


def table_bytes(node):
    while True:
        with suppress(FileNotFoundError):  # A compaction has just finished.
            return sum(file.stat().st_size for file in node.data.glob("state/**/*.sst"))


def test_upgrade_frees_the_old_backlog_and_replicas_catch_up(tmp_path):
    random, data, released = Random(1), {}, environment_of(SEVENTH) | SHORT_LOGS

    def write(count):
        leader = cluster.leader()
        for key in map(str, random.sample(range(KEYS), count)):
            data[key] = random.randbytes(VALUE_BYTES)
            assert leader.call("SET", key, data[key]) == b"OK"

    def start(nodes, environment):
        for node in nodes:
            node.environment = environment
            node.start()
        for node in nodes:
            node.ready()
        cluster.settle()
        for node in nodes:
            with connect("127.0.0.1", node.port, 30) as client:  # Each Raft replica reads its own copy.
                assert [key for key, value in data.items() if client.get(key) != value] == []

    def catches_up_without_snapshot():
        node = cluster.follower()
        generation = node.status()["store"]["generation"]
        node.kill()
        write(KEYS // 3)
        start([node], node.environment)
        return node.status()["store"]["generation"] == generation

    with running_cluster(tmp_path, 3, environment=released) as cluster:
        write(KEYS)
        write(KEYS)
        cluster.settle()
        for node in cluster.all:
            assert node.status()["groups"]["default"]["backlog_bytes"] > 0.7 * DATA_BYTES
            assert table_bytes(node) > 1.6 * DATA_BYTES

        leader, lagging = cluster.leader(), cluster.follower()
        others = [node for node in cluster.all if node is not lagging]  # That one needs a snapshot.
        lagging.kill()
        write(KEYS // 8)
        assert leader.stop() == 0
        for node in cluster.all:
            node.kill()
        start(cluster.all, SHORT_LOGS)
        until("the space is free", lambda: max(map(table_bytes, others)) < 1.4 * DATA_BYTES, 60)
        assert catches_up_without_snapshot()
