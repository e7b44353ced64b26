"""The space of deleted data returns to the file system within a minute."""

import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.groups.compaction_queue import MAX_BUSY_WAIT_NS
from comity.store.engines import layout
from comity.store.engines.rocksdb import RocksEngine
from comity.store.errors import EngineError

OK = b"+OK\r\n"
KEYS, VALUE_BYTES = 40, 200_000


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch) -> Iterator[Cluster]:
    """Yield a single-node cluster that stores its state in RocksDB."""
    # Time is virtual here, so it must not pass while a real compaction runs.
    monkeypatch.setattr("comity.store.engines.tables.RocksTables.is_compacting", False)
    cluster = Cluster(1)
    cluster.kill(1)
    engine = cluster.engines[1] = RocksEngine(str(tmp_path))
    cluster.start(1)
    cluster.hosts[1].reclaimer.attach_tables(engine.tables)
    cluster.elect()
    yield cluster
    engine.close()


def fill(cluster: Cluster, prefix: str) -> None:
    generator = random.Random(1)
    for number in range(KEYS):
        assert cluster.call(1, ("SET", f"{prefix}{number}", generator.randbytes(VALUE_BYTES))) == OK
    cluster.hosts[1].jobs.sync()
    cluster.turn(1)
    assert cluster.engines[1].tables.table_bytes(*layout.ALL_GROUPS) > KEYS * VALUE_BYTES


def wait_for_space(cluster: Cluster, peak: int, key: str) -> None:
    """Write a little every second until the tables and the WAL have shrunk."""
    for second in range(60):
        assert cluster.call(1, ("SET", key, second)) == OK
        cluster.run(1000)
        tables = cluster.engines[1].tables.table_bytes(*layout.ALL_GROUPS)
        wal = sum(map(len, cluster.segments[1].values()))
        if tables < peak and wal < 2 << 20:
            return
    raise AssertionError(f"{tables} bytes of tables and {wal} bytes of WAL are left")


def test_compactions_resume_after_a_migration_without_further_writes(cluster: Cluster, monkeypatch) -> None:
    monkeypatch.setattr("comity.store.engines.compaction.BULK_FREE_BYTES", 0)
    host, engine, migrations = cluster.hosts[1], cluster.engines[1], ["running"]
    engine._compaction.has_large_disk = True
    host.reclaimer.is_receiving_migration = lambda: bool(migrations)
    assert cluster.call(1, ("SET", "key", "copied")) == OK
    host.jobs.sync()
    cluster.run(6000)
    assert engine._compaction._resume_at_files
    migrations.clear()
    cluster.run(6000)
    assert not engine._compaction._resume_at_files


@pytest.mark.slow
@pytest.mark.parametrize("busy_seconds", [30, MAX_BUSY_WAIT_NS // 10**9 + 20])
def test_compaction_waits_a_bounded_time_while_a_snapshot_is_read(cluster: Cluster, busy_seconds) -> None:
    engine = cluster.engines[1]
    fill(cluster, "")
    assert cluster.call(1, ("FLUSHALL",)) == OK
    view = engine.view()
    for _ in range(busy_seconds):
        next(view.scan(*layout.ALL_GROUPS))
        cluster.run(1000)
    has_waited = engine.tables.table_bytes(*layout.ALL_GROUPS) > KEYS * VALUE_BYTES
    assert has_waited == (busy_seconds * 10**9 < MAX_BUSY_WAIT_NS)
    view.close()
    wait_for_space(cluster, VALUE_BYTES, "tick")


@pytest.mark.slow
def test_flushall_frees_the_tables_and_the_wal(cluster: Cluster) -> None:
    fill(cluster, "")
    assert cluster.call(1, ("FLUSHALL",)) == OK
    wait_for_space(cluster, VALUE_BYTES, "tick")


@pytest.mark.slow
@pytest.mark.ci_cases("chain", "quorum")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_deleting_half_of_the_keys_and_then_the_keyspace_frees_their_space(
    cluster: Cluster, mode: str
) -> None:
    create = ("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 1)
    assert cluster.call(1, create, within_ms=3000) == OK
    cluster.run(500)
    fill(cluster, "k:")
    for number in range(KEYS // 2):
        assert cluster.call(1, ("DEL", f"k:{number}")) == b":1\r\n"
    wait_for_space(cluster, (KEYS // 2 + 1) * VALUE_BYTES, "k:tick")
    assert cluster.call(1, ("STRLEN", f"k:{KEYS - 1}")) == b":%d\r\n" % VALUE_BYTES
    assert cluster.call(1, ("KEYSPACE", "DROP", "k", "DELETE"), within_ms=3000) == OK
    wait_for_space(cluster, VALUE_BYTES, "tick")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "paxos"])
def test_keys_that_are_deleted_right_after_a_restart_free_their_space(cluster: Cluster, mode: str) -> None:
    create = ("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 1)
    assert cluster.call(1, create, within_ms=3000) == OK
    cluster.run(500)
    fill(cluster, "k:")
    del cluster.hosts[1]
    cluster.start(1)
    cluster.hosts[1].reclaimer.attach_tables(cluster.engines[1].tables)
    cluster.elect()
    for number in range(KEYS):
        assert cluster.call(1, ("DEL", f"k:{number}"), within_ms=500) == b":1\r\n"
    wait_for_space(cluster, VALUE_BYTES, "tick")


@pytest.mark.slow
def test_a_failed_compaction_does_not_block_flushes_and_is_retried(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_) -> None:
        raise EngineError("the disk is full", "test", "free some space", full=True)

    fill(cluster, "")
    with monkeypatch.context() as patch:
        patch.setattr(cluster.engines[1].tables, "begin_compaction", fail)
        assert cluster.call(1, ("FLUSHALL",)) == OK
        cluster.run(12_000)
        assert any(event.startswith("compaction failed") for _, event, _ in cluster.notes)
        assert cluster.call(1, ("SET", "a", 1)) == OK
        cluster.run(6000)
        assert not cluster.hosts[1].default.machine.dirty_bytes()
        cluster.run(12_000)
        assert "the disk is full" in cluster.hosts[1].status()["failing_tasks"]["compaction"]
    wait_for_space(cluster, VALUE_BYTES, "tick")
    assert not cluster.hosts[1].status()["failing_tasks"]


@pytest.mark.slow
def test_writes_survive_a_crash_of_all_nodes_after_the_wal_was_shortened() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    for number in range(KEYS):
        assert cluster.call(leader, ("SET", number, bytes(VALUE_BYTES))) == OK
    count = 0
    while any(host.wal.size > 2 << 20 for host in cluster.hosts.values()):
        count += 1
        assert count < 60
        assert cluster.call(leader, ("INCR", "count")) == b":%d\r\n" % count
        cluster.run(500)
    for node in (1, 2, 3):
        cluster.kill(node)
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.elect()
    assert cluster.call(1, ("INCR", "count"), within_ms=500) == b":%d\r\n" % (count + 1)
    assert cluster.call(1, ("DBSIZE",), within_ms=500) == b":%d\r\n" % (KEYS + 1)


@pytest.mark.slow
@pytest.mark.parametrize("has_allowance", [True, False])
def test_steady_churn_is_cleaned_within_the_allowance(cluster: Cluster, monkeypatch, has_allowance) -> None:
    monkeypatch.setattr("comity.store.engines.garbage.MIN_TOMBSTONES", 100)
    tables = cluster.engines[1].tables
    if not has_allowance:
        cluster.hosts[1].reclaimer._allowance_bytes = -(1 << 30)
    for turn in range(4):
        words = [word for number in range(200) for word in (f"{turn}:{number}", "value")]
        assert cluster.call(1, ("MSET", *words)) == OK
        cluster.call(1, ("DEL", *(f"{turn - 1}:{number}" for number in range(200))))
        cluster.hosts[1].jobs.sync()
        cluster.run(100)
    cluster.run(20_000)
    assert (sum(table.tombstones for table in tables.survey().tables) < 100) == has_allowance
    assert cluster.call(1, ("DBSIZE",)) == b":200\r\n"


@pytest.mark.slow
def test_flushes_continue_during_a_long_compaction(cluster: Cluster, monkeypatch) -> None:
    fill(cluster, "")
    monkeypatch.setattr("comity.store.engines.tables.RocksTables.is_compacting", True)
    assert cluster.call(1, ("FLUSHALL",)) == OK
    cluster.run(20_000)
    assert cluster.call(1, ("SET", "a", 1)) == OK
    cluster.run(6000)
    assert cluster.engines[1].tables._step is not None
    assert not cluster.hosts[1].default.machine.dirty_bytes()


@pytest.mark.slow
def test_stalled_flush_is_in_the_log_and_the_health(cluster: Cluster, monkeypatch) -> None:
    host = cluster.hosts[1]
    with monkeypatch.context() as patch:
        patch.setattr(host.jobs, "_running", (0, SimpleNamespace(kind="snapshot")))  # It never ends.
        host.jobs.sync()
        cluster.run(7000)
        assert host.health()[0]
        host.jobs.on_applied(host.context.bounds.unflushed_bytes)
        cluster.run(12_000)
        assert not host.health()[0]
        assert "slow snapshot job" in host.status()["failing_tasks"]["flush"]
    host.jobs.retry_now()
    cluster.run(1000)
    assert host.health()[0]
    events = [event for _, event, _ in cluster.notes if event.startswith("storage ")]
    assert events == ["storage stalled", "storage resumed"]
