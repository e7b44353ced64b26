"""`restore`, `verify` and `recover` on the backups and disks of an in-memory cluster."""

import json
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import typer
from tests.support.backup_cluster import BackupHarness
from tests.support.backup_setup import BOOTSTRAP, directory_of, start_backup
from tests.support.live_restore import restore_as
from tests.support.memory_cluster import Cluster

from comity.cli import recover
from comity.cli.backup import verify
from comity.node.groups.log.eviction import Eviction
from comity.ops.restore import recovery
from comity.server.disk.datadir import _LOCK, DataDirectory
from comity.store.engines.rocksdb import RocksEngine


@pytest.fixture(autouse=True)
def no_node_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "_is_reachable", lambda _: False)


def test_restore_of_default_includes_keys_kept_from_a_dropped_keyspace() -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "k")
    backup.do("SET", "k:a", 1)
    backup.do("KEYSPACE", "DROP", "k", "KEEP")
    assert restore_as(backup.cluster, backup.image(backup.moment()), "default", "old") == 1
    assert backup.do("GET", "old:k:a") == b"1"


def test_restore_writes_a_set_with_one_sadd() -> None:
    backup = start_backup(count=1)
    backup.do("SADD", "a", *range(1000))
    restore_as(backup.cluster, backup.image(backup.moment()), "default", "old")
    assert backup.do("SCARD", "old:a") == 1000
    assert b"cmdstat_sadd:calls=2," in backup.do("INFO", "commandstats")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "message"),
    [
        ("unreadable", "no survivor is readable"),
        ("without entries", "no survivor is readable"),
        ("without identity", "contains no node data"),
        ("quorum", "nodes 1, 2 are a quorum"),
    ],
)
def test_recover_explains_why_it_rejects_the_survivors(
    state: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = Cluster() if state == "without entries" else start_backup().cluster
    paths = [directory_of(cluster, node, tmp_path) for node in (1, 2)]
    for path in paths:
        if state == "unreadable":
            (path / "identity.json").write_text("{")
        elif state == "without identity":
            (path / "identity.json").unlink()
    with pytest.raises(typer.Exit):
        recover.recover(paths, yes=True)
    assert message in capsys.readouterr().err
    assert not list(tmp_path.rglob("*before-recovery*"))


def test_recover_aborts_if_a_data_directory_is_locked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = start_backup().cluster
    paths = [directory_of(cluster, node, tmp_path) for node in (1, 2)]
    with closing(DataDirectory(str(paths[1]), "comity", 2, BOOTSTRAP)):
        (paths[1] / _LOCK).write_text("1")  # A node in a container has PID 1.
        with pytest.raises(typer.Exit):
            recover.recover(paths, yes=True)
    assert "is in use" in capsys.readouterr().err
    assert not list(tmp_path.rglob("*before-recovery*"))


@pytest.mark.slow
def test_recover_reports_lost_keys_when_the_survivor_missed_a_migration(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup = start_backup()
    cluster, leader = backup.cluster, backup.cluster.elect()
    other, survivor = sorted({1, 2, 3} - {leader})
    backup.do("KEYSPACE", "ALTER", "default", "PARTITION", "hash", "SHARDS", 3)
    cluster.run(3000)
    for number in range(20):
        backup.do("SET", f"k:{number}", 1)
    cluster.cut = {(leader, survivor), (survivor, leader)}
    cluster.call(leader, ("KEYSPACE", "CREATE", "k", "REPLICAS", 1, "NODES", other))
    cluster.run(8000)
    recover.recover([directory_of(cluster, survivor, tmp_path)], yes=True, as_json=True)
    report = json.loads(capsys.readouterr().out)
    assert sum(report["keys"].values()) < 20
    assert any("keys of any age" in group["lost"] for group in report["groups"])


@pytest.mark.slow
def test_verify_writes_no_plaintext_of_an_encrypted_backup_to_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(1)
    cluster.elect()
    cluster.call(1, ("SET", "a", "a secret"))
    backup = BackupHarness(cluster, bytes(32))
    with monkeypatch.context() as patch:
        patch.setattr(backup.taker.transfer, "is_blocked", lambda: True)
        backup.taker.capture()
        backup.do("SET", "b", "a secret that waits for the snapshot")
        backup.taker.capture()
    backup.moment()
    for name, data in backup.shelf.objects.items():
        (tmp_path / name).write_bytes(data)
    written: list[Any] = []
    write = RocksEngine.write

    def recording_write(engine: RocksEngine, puts: Any, clear: Any = ()) -> None:
        written.append(puts := list(puts))
        write(engine, puts, clear)

    monkeypatch.setattr(RocksEngine, "write", recording_write)
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: (tmp_path / "aside").open("w+b"))
    monkeypatch.setenv("KEY", "00" * 32)
    verify(str(tmp_path), encryption_key="env:KEY")
    for data in (repr(written).encode(), (tmp_path / "aside").read_bytes()):
        assert len(data) > 20
        assert not data.count(b"a secret")


@pytest.mark.slow
def test_verify_accepts_a_keyspace_that_is_over_its_memory_limit(tmp_path: Path) -> None:
    backup = start_backup(count=1)
    backup.do("MSET", *[word for key in range(100) for word in (key, bytes(2000))])
    with pytest.MonkeyPatch.context() as patch:  # The recovery point precedes the eviction.
        patch.setattr(Eviction, "tick", lambda _: None)
        backup.do("CONFIG", "SET", "maxmemory", "64kb", "maxmemory-policy", "allkeys-lru")
        backup.moment()
    for name, data in backup.shelf.objects.items():
        (tmp_path / name).write_bytes(data)
    verify(str(tmp_path))


def test_replay_of_short_keys_flushes_by_their_size_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    backup = start_backup(count=1)
    backup.moment()
    for start in range(0, 2000, 100):
        backup.do("MSET", *[word for key in range(start, start + 100) for word in (key, 1)])
    monkeypatch.setattr("comity.backup.replay.FLUSH_BYTES", 50_000)
    image = backup.image(backup.moment())
    assert image.count_keys("default") == 2000
    assert image.machines[0].dirty_bytes() <= 50_000
