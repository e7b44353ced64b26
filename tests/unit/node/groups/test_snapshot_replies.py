"""A write gets its reply even if its node never applies it, because a snapshot takes the entry's place."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.runtime.config import NodeLimits
from comity.units import MILLISECOND_NS

SHORT_LOG = NodeLimits(
    backlog_bytes=1, log_bytes=1 << 14, segment_bytes=1 << 12, flush_interval_ns=MILLISECOND_NS
)


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["raft", "chain"])
def test_write_that_a_snapshot_overtakes_gets_its_reply(mode):
    cluster = started(bounds=SHORT_LOG)
    writer, client = Client(cluster, 1), Client(cluster, 3)
    options = "OPTION keep_log_bytes 1000 OPTION max_log_bytes 1000"
    assert writer(f"KEYSPACE CREATE q REPLICATION {mode} NODES 1,2,3 {options}") == OK
    assert client("RPUSH q:l a b") == 2
    machine = cluster.hosts[3].router.tables[0].route_key(b"q:l").machine
    generation = machine.stats()["generation"]
    cluster.cut = {(1, 3), (2, 3)}
    client.send("LPOP q:l")
    cluster.run(5)
    cluster.cut |= {(3, 1), (3, 2)}
    for _ in range(40):
        assert writer("SET q:k " + "v" * 1000) == OK
    cluster.cut = set()
    assert client.receive() == [b"a"]
    assert machine.stats()["generation"] > generation
    assert client("LLEN q:l") == 1
