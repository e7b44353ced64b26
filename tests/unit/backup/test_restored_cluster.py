"""The logs of a restored cluster lack its keys, so new replicas and backups must get them from snapshots."""

import time

import pytest
from msgspec.structs import replace
from tests.support.backup_cluster import BackupHarness
from tests.support.backup_setup import start_backup
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster

from comity.backup.bootstrap import bootstrap_cluster
from comity.backup.salvage import open_offline
from comity.backup.verify import first_difference
from comity.ops.backup_common import audit_records
from comity.replica.members import AddMember, PromoteMember
from comity.server.config import ServerConfig
from comity.store.engines import layout

KEYS = [f"{prefix}:{number}" for prefix in "srd" for number in range(10)]


class RestoredCluster(Cluster):
    """Node 1 starts from a data directory, and two more wait to be added."""

    def __init__(self, path):
        self.path = path
        super().__init__(3)

    def start(self, node):
        if node == 1 and not self.segments[1]:
            self.wall_ms = time.time_ns() // 1_000_000
            self.segments[1] = {each.name: each.read_bytes() for each in (self.path / "wal").iterdir()}
            with open_offline(ServerConfig(data=str(self.path))) as host:
                self.engines[1].write(list(host.jobs.engine.scan(*layout.ALL_GROUPS)))
            self.engines[1].sync()
        super().start(node)

    def configured(self, config):
        return replace(config, members=self.members[:1], joining=config.node > 1)

    def grow(self):
        for member in self.members[1:]:
            for operation in (AddMember(member), PromoteMember(member.node)):
                self.hosts[1].administer("default", operation, lambda *_: None)
                self.turn(1)
                self.run(500)
        self.run(20_000)


@pytest.mark.slow
def test_restored_cluster_can_be_backed_up_and_outlives_its_first_node(tmp_path):
    backup = start_backup()
    old = Client(backup.cluster)
    for command in (
        "KEYSPACE CREATE s SHARDS 2",
        "KEYSPACE CREATE r PARTITION range",
        "FT.CREATE words SCHEMA text TAG",
        "CONFIG SET s:comity-changes yes comity-changes yes",
    ):
        assert old(command) == OK
        backup.cluster.run(500)
    assert Client(backup.cluster, database=1)("SET s:0 other") == OK
    cursors = {name: old(f"COMITY.CHANGES {name} $")[0] for name in ("s", "default")}
    old.pipeline(*[["HSET", key, "text", "old", *range(300)] for key in KEYS])
    image = backup.image(backup.moment())
    image.release_memory()
    old.pipeline(*[f"DEL {key}" for key in KEYS])
    token = old("COMITY.SESSION")
    bootstrap_cluster(image, ServerConfig(data=str(tmp_path / "node")), audit_records(["test"]))

    cluster = RestoredCluster(tmp_path / "node")
    cluster.run(1000)
    new = Client(cluster)
    for name, cursor in cursors.items():
        assert new(["COMITY.CHANGES", name, cursor]).startswith("BADCURSOR")
    cursor = new("COMITY.CHANGES s $")[0]
    new(["COMITY.SESSION", token])
    assert new.pipeline(*[f"COMITY.AT session HLEN {key}" for key in KEYS]) == [151] * len(KEYS)
    cluster.grow()
    second = BackupHarness(cluster)
    assert not first_difference(image, second.image(second.moment()))

    cluster.kill(1)
    cluster.run(3000)
    new = Client(cluster, 2)
    assert new.pipeline(*[f"HLEN {key}" for key in KEYS]) == [151] * len(KEYS)
    assert Client(cluster, 2, database=1)("GET s:0") == b"other"
    assert new("HSET s:0 text new") == 0
    assert new("FT.SEARCH words @text:{old} LIMIT 0 0") == [len(KEYS) - 1]
    assert len(new(["COMITY.CHANGES", "s", cursor])[1]) == 1
