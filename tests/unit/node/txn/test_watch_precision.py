"""WATCH aborts when Redis does and not otherwise, whichever way a transaction is committed."""

from collections.abc import Iterator

import pytest
from tests.support.memory_cluster import Cluster

from comity.store.state import deletions

# The tags `a` and `b` are in different shards.
BODIES = {
    "one shard": [("SET", "{a}out", 1)],
    "script": [("EVAL", "return redis.call('SET', KEYS[1], 1)", 1, "{a}out")],
    "two shards": [("SET", "{b}out", 1)],
    "reads in two shards": [("GET", "{b}out")],
    "fetched keys": [("SET", "{b}out", 1), ("RENAME", "{b}out", "{a}out")],
    "reads of fetched keys": [("SUNION", "{a}none", "{b}none")],
}
STREAM = [
    "XADD {a}k 1 f v",
    "XADD {a}k 2 f v",
    "XGROUP CREATE {a}k g 0",
    "XREADGROUP GROUP g c COUNT 1 STREAMS {a}k >",
]
GROUP_CHANGES = [
    "XREADGROUP GROUP g c STREAMS {a}k >",
    "XCLAIM {a}k g d 0 1",
    "XAUTOCLAIM {a}k g e 0 0",
    "XACK {a}k g 1",
    "XGROUP CREATE {a}k h 0",
    "XGROUP SETID {a}k h 1",
    "XGROUP CREATECONSUMER {a}k h c",
    "XGROUP DELCONSUMER {a}k h c",
    "XGROUP DESTROY {a}k h",
    "XSETID {a}k 9",
]
OTHER = ["SET {a}other 1", "DEL {a}other"]
CASES = {
    "missing beside a deletion": ([], OTHER, True),
    "existing beside a deletion": (["SET {a}k 1"], OTHER, True),
    "created and deleted": ([], ["SET {a}k 1", "DEL {a}k", *OTHER], False),
    "consumer groups": (STREAM, GROUP_CHANGES, True),
    "entry and then a group": (STREAM, ["XADD {a}k 3 f v", "XACK {a}k g 1"], False),
    "group and then a TTL": (STREAM, ["XACK {a}k g 1", "EXPIRE {a}k 1000"], False),
    "created by a group": ([], ["XGROUP CREATE {a}k g 0 MKSTREAM"], False),
    "made dense": (["PFADD {a}k x"], ["PFDEBUG TODENSE {a}k"], True),
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deletions, "WATCH_BUCKETS", 1)
        found = Cluster(3)
        found.elect()
        found.run(1500)
        alter = ("KEYSPACE", "ALTER", "default", "SHARDS", 2, "REPLICAS", 2)
        assert found.call(1, alter, within_ms=20_000) == b"+OK\r\n"
        found.run(3000)
        yield found


@pytest.mark.slow_after_first
@pytest.mark.parametrize("body", BODIES)
@pytest.mark.parametrize("case", CASES)
def test_exec_aborts_only_after_a_change_that_redis_notices(cluster: Cluster, case: str, body: str) -> None:
    setup, changes, commits = CASES[case]

    def run(commands: list[str]) -> None:
        for command in commands:
            assert cluster.call(1, tuple(command.split()), within_ms=500)[:1] not in (b"", b"-")

    for node in (1, 2, 3):  # One of them has no replica of the watched key.
        run(["DEL {a}k", *setup])
        connection = cluster.connect(node)
        cluster.send(node, connection, ("WATCH", "{a}k"))
        cluster.run(20)
        assert cluster.received(node, connection) == b"+OK\r\n"
        run(changes)
        cluster.send(node, connection, ("MULTI",), *BODIES[body], ("EXEC",))
        cluster.run(40)
        reply = cluster.received(node, connection).rpartition(b"+QUEUED\r\n")[2]
        assert reply.startswith(b"*%d\r\n" % (len(BODIES[body]) if commits else -1))
