"""What clients and `/health` see at a node whose gossip replica needs a full resync."""

import pytest
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.backup.salvage import salvage
from comity.protocols.gossip import staging
from comity.store.engines.memory import MemoryEngine
from comity.units import MILLISECOND_NS


@pytest.mark.slow
def test_node_serves_while_it_fetches_the_state() -> None:
    cluster = DelayedCluster()
    settled_cluster(cluster)
    create = "KEYSPACE CREATE k REPLICATION gossip OPTION max_message_bytes 2000 OPTION max_log_bytes 2000"
    assert cluster.call(1, tuple(create.split()), within_ms=5000) == b"+OK\r\n"
    cluster.run(1000)
    assert cluster.call(3, ("SADD", "k:set", "old")) == b":1\r\n"
    cluster.kill(3)
    for start in range(0, 1500, 50):
        assert cluster.call(1, ("SADD", "k:set", *range(start, start + 50))) == b":50\r\n"
        assert cluster.call(1, ("SET", f"k:{start}", bytes(4000))) == b"+OK\r\n"
    cluster.distant = {3}
    cluster.start(3)

    def resync() -> object:
        replicas = cluster.hosts[3].router.replicas.values()
        return next((each.status()["resync"] for each in replicas if each.keyspace_name == "k"), "")

    for _ in range(500):
        if not resync():
            cluster.run(10)
    cluster.run(300)
    assert resync() == "fetching"
    is_healthy, text = cluster.hosts[3].health()
    assert is_healthy, text
    assert cluster.call(3, ("SADD", "k:set", "new"), ("SCARD", "k:set")) == b":1\r\n:2\r\n"
    for _ in range(5000):
        if resync() == "fetching":
            cluster.run(2)
    assert cluster.call(3, ("SCARD", "k:set")) == b":1502\r\n"
    assert cluster.call(3, ("KEYS", "k:*"), within_ms=2000).startswith(b"*31\r\n")
    assert cluster.hosts[3].health()[0]


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["backup", "recover", "migration"])
def test_copy_has_the_keys_that_are_not_merged_yet(reader: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "STEP_NS", 60 * MILLISECOND_NS)
    cluster = Cluster(3)
    settled_cluster(cluster)
    create = "KEYSPACE CREATE k REPLICATION gossip OPTION max_message_bytes 2000 OPTION max_log_bytes 2000"
    assert cluster.call(1, tuple(create.split()), within_ms=5000) == b"+OK\r\n"
    cluster.run(1000)
    survivors, keys = (1, 2), {b"k:%d" % number for number in range(30)}
    for number in survivors:
        cluster.kill(number)
    for key in sorted(keys):
        assert cluster.call(3, ("SADD", key, *range(100))) == b":100\r\n"
    for number in survivors:
        cluster.start(number)
    for _ in range(500):
        cluster.run(10)
        replicas = [cluster.hosts[number].router.tables[0].route_key(b"k:0") for number in survivors]
        if all(each.number and each.status().get("resync") == "merging" for each in replicas):
            break
    else:
        pytest.fail("the replicas did not merge at the same time")
    if reader == "migration":
        alter = ("KEYSPACE", "ALTER", "k", "REPLICATION", "raft")
        assert cluster.call(1, alter, within_ms=10_000) == b"+OK\r\n"
        cluster.run(6000)
        assert cluster.hosts[1].router.tables[0].route_key(b"k:0").has_log
        assert {cluster.call(1, ("SCARD", key)) for key in sorted(keys)} == {b":100\r\n"}
        return
    cluster.kill(3)
    if reader == "backup":
        backup = BackupHarness(cluster)
        image = backup.image(backup.moment())
    else:
        image, _ = salvage([cluster.hosts[1]], MemoryEngine())
    assert keys <= image_contents(image).keys()
