"""Partitioned, deposed or lagging replicas neither block a backup nor contribute stale data to it."""

import pytest
from msgspec.structs import replace
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.backup_setup import start_backup
from tests.support.byzantine_cluster import ByzantineCluster

from comity.node.runtime.config import HostConfig, NodeLimits


def cut_off(backup: BackupHarness, node: int) -> None:
    """Partition a node from its peers. The backup process can still reach the node."""
    backup.cluster.cut = {pair for other in (1, 2, 3) for pair in ((node, other), (other, node))}


def with_asynchronous_primary() -> tuple[BackupHarness, int]:
    backup = start_backup()
    backup.moment()
    backup.do(*["KEYSPACE", "CREATE", "k", "REPLICATION", "primary-backup", "OPTION", "mode", "async"])
    backup.do("SET", "k:a", 1)
    backup.moment()
    return backup, backup.cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].view.nodes[0]


@pytest.mark.slow
def test_node_that_missed_a_keyspace_drop_does_not_block_the_backup() -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "k")
    backup.moment()
    cut_off(backup, 3)
    backup.cluster.run(3000)
    backup.do("KEYSPACE", "DROP", "k", "DELETE")
    backup.cluster.run(8000)
    assert not backup.cluster.hosts[1].metadata_group.catalogue.keyspaces
    backup.do("SET", "a", 1)
    assert image_contents(backup.image(backup.moment())) == {b"a": b"1"}


@pytest.mark.slow
def test_byzantine_keyspace_configured_later_is_backed_up() -> None:
    class LateCharterCluster(ByzantineCluster):
        given: tuple[int, ...] = ()

        def configured(self, config: HostConfig) -> HostConfig:
            config = super().configured(config)
            return config if config.node in self.given else replace(config, charters=())

    cluster = LateCharterCluster(open_=True)
    cluster.run(1000)
    backup = BackupHarness(cluster)
    backup.moment()
    cluster.given = (2, 3, 4)
    for node in cluster.given:
        cluster.kill(node)
        cluster.start(node)
    cluster.run(3000)
    assert cluster.call(2, ("SET", "vault:a", 1), within_ms=5000) == b"+OK\r\n"
    assert image_contents(backup.image(backup.moment())) == {b"vault:a": b"1"}


@pytest.mark.slow
@pytest.mark.parametrize("route", [(2,), (2, 3)], ids=["no entries", "no snapshot"])
def test_backup_does_not_wait_for_former_replicas(route: tuple[int, ...], monkeypatch):
    monkeypatch.setattr("comity.node.commands.backup.fetch.oldest_index", lambda group: group.machine.applied)
    backup = start_backup(bounds=NodeLimits(backup_bytes=4000))
    backup.do("KEYSPACE", "CREATE", "k", "REPLICAS", 1, "NODES", 1)
    for node in route:
        backup.do("KEYSPACE", "ALTER", "k", "NODES", node)
        backup.cluster.run(2000)
    backup.do("SET", "k:a", 1)
    if len(route) == 1:
        backup.moment()
    backup.do("SET", "k:a", b"x" * 5000)
    assert image_contents(backup.image(backup.moment())) == {b"k:a": b"x" * 5000}


def test_recovery_point_is_incomplete_without_the_asynchronous_primary() -> None:
    backup, primary = with_asynchronous_primary()
    cut_off(backup, primary)
    backup.unreached = {primary}
    assert backup.cluster.call(primary, ("SET", "k:a", 2)) == b"+OK\r\n"
    assert not backup.once()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["snapshot", "sample"])
def test_writes_lost_in_an_asynchronous_failover_stay_out_of_the_backup(source: str) -> None:
    backup, primary = with_asynchronous_primary()
    cluster = backup.cluster
    log = backup.taker._log_copies[cluster.hosts[primary].router.tables[0].route_key(b"k:a").number]
    cluster.run(10_000 if source == "sample" else 0)
    backup.unreached = {1, 2, 3} - {primary}
    backup.once()
    cut_off(backup, primary)
    for number in range(4):
        cluster.call(primary, ("SET", "k:lost", number))
    if source == "sample":
        log.target_position = log.target_position[0], log.target_position[1] + 1
        assert log.sample_digest()
    else:
        cluster.hosts[primary].jobs.flush_soon()
        cluster.run(1)
        log.request_snapshot()
        while log.snapshot_pending:
            backup.taker.fetch_snapshot_piece()
    cluster.kill(primary)
    cluster.run(3000)
    backup.unreached = set()
    for _ in range(6):
        backup.do("INCR", "k:a")
    assert image_contents(backup.image(backup.moment())) == {b"k:a": b"7"}


@pytest.mark.slow
def test_write_is_backed_up_after_its_replica_restarts_and_loses_its_dirty_keys() -> None:
    backup = start_backup()
    cluster = backup.cluster
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos")
    backup.moment()
    cut_off(backup, 3)
    backup.do("SET", "k:a", 1)
    cluster.kill(1)
    cluster.start(1)
    cluster.run(2000)
    backup.unreached = {2, 3}
    backup.once()
    cluster.kill(2)
    cluster.cut = set()
    cluster.run(2000)
    backup.unreached = set()
    assert image_contents(backup.image(backup.moment())) == {b"k:a": b"1"}


@pytest.mark.slow
@pytest.mark.ci_cases("quorum")
@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_complete_recovery_points_include_leaderless_keys_during_a_replica_move(kind: str) -> None:
    backup = start_backup()
    old, new = sorted({1, 2, 3} - {backup.cluster.elect()})
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", kind, "REPLICAS", 1, "NODES", old)
    backup.do("SET", "k:a", 1)
    backup.moment()
    backup.cluster.cut = {(old, new), (new, old)}
    backup.cluster.call(1, ("KEYSPACE", "ALTER", "k", "NODES", new))
    for _ in range(8):
        if backup.once():
            assert image_contents(backup.image(max(backup.archive.list_packs()))) == {b"k:a": b"1"}
    backup.cluster.cut = set()
    backup.cluster.run(2000)
    assert image_contents(backup.image(backup.moment())) == {b"k:a": b"1"}


@pytest.mark.slow
def test_backup_does_not_wait_for_a_partitioned_replica_after_the_log_buffers_overflow(monkeypatch):
    monkeypatch.setattr("comity.node.commands.backup.fetch.oldest_index", lambda group: group.machine.applied)
    backup = start_backup(bounds=NodeLimits(backup_bytes=4000))
    backup.moment()
    cut_off(backup, max({2, 3} - {backup.cluster.elect()}))
    backup.do("SET", "a", b"x" * 5000)
    assert image_contents(backup.image(backup.moment())) == {b"a": b"x" * 5000}
