"""An idle backup writes nothing, and is still known to be current."""

import sys
from pathlib import Path

import pytest
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.backup_timeline import DEFAULT_PLAN, HOUR_S, START_MS, Timeline, set_payload
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster

from comity.backup.archive import restorable_spans
from comity.backup.errors import format_time
from comity.backup.format import PARTIAL
from comity.backup.idle import IdleAwarePacker
from comity.backup.service import Service
from comity.backup.spool import Spool
from comity.ops.backup_common import recovery_point_before
from comity.ops.backup_control import verify_in_subprocess
from comity.ops.restore.restore import gap_notes
from comity.store.state.probe_keys import make_probe_key

PROBE_KEY = make_probe_key(b"k:probe")


def start_backup(count: int = 3) -> BackupHarness:
    cluster = Cluster(count)
    cluster.elect()
    return BackupHarness(cluster, packer=IdleAwarePacker)


def assert_only_client_writes_are_stored(backup: BackupHarness, probe_key: bytes, key: bytes) -> None:
    backup.do("SET", key, 1)
    for _ in range(4):
        first = backup.moment()
    objects = dict(backup.shelf.objects)
    for number in range(3):
        backup.do("SET", probe_key, number, "EX", 600)
        backup.do("GET", key)
        assert backup.once()
    assert backup.shelf.objects == objects
    backup.do("SET", probe_key, "last")
    backup.do("SET", key, 2)
    second = backup.moment()
    assert first.at_ms < second.idle_until_ms < second.at_ms
    assert [image_contents(backup.image(name)) for name in (first, second)] == [{key: b"1"}, {key: b"2"}]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_probe_writes_and_reads_store_nothing_until_a_client_writes(kind: str) -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", kind)
    assert_only_client_writes_are_stored(backup, PROBE_KEY, b"k:a")


@pytest.mark.slow
def test_probe_writes_to_a_byzantine_keyspace_store_nothing() -> None:
    cluster = ByzantineCluster(open_=True)
    cluster.run(3000)
    backup = BackupHarness(cluster, packer=IdleAwarePacker)
    assert_only_client_writes_are_stored(backup, make_probe_key(b"vault:probe"), b"vault:a")


def test_command_on_a_probe_key_and_a_client_key_is_a_change() -> None:
    backup = start_backup(1)
    backup.do("SET", "a", 1)
    backup.moment()
    backup.do("DEL", PROBE_KEY, "a")
    assert image_contents(backup.image(backup.moment())) == {}


def test_unavailable_keyspace_ends_an_idle_period() -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "lone", "REPLICAS", 1, "NODES", 3)
    backup.do("SET", "lone:a", 1)
    backup.moment()
    backup.cluster.kill(3)
    backup.cluster.run(4000)
    assert not backup.once()
    assert max(backup.archive.list_packs()).kind == PARTIAL


def test_status_advances_while_idle_but_not_past_a_write_that_awaits_upload(tmp_path: Path) -> None:
    backup = start_backup(1)
    spool = Spool(backup.archive, tmp_path, 1 << 20)
    service = Service(backup, ["1"], "run", spool, DEFAULT_PLAN, str, print)
    backup.taker = service.capture

    def age_after_idle_second_ms() -> int:
        backup.cluster.run(1000)
        backup.once()
        spool.upload_queued()
        return service.progress().age_ms

    for _ in range(3):
        age_after_idle_second_ms()
    objects = dict(backup.shelf.objects)
    assert max(age_after_idle_second_ms() for _ in range(3)) < 100
    assert backup.shelf.objects == objects

    current_ms, backup.shelf.trouble = service.progress().newest_ms, "no space left"
    backup.do("SET", "a", 1)
    assert [age_after_idle_second_ms() // 1000 for _ in range(3)] == [1, 2, 3]
    assert service.progress().newest_ms == current_ms
    backup.shelf.trouble = ""
    assert age_after_idle_second_ms() < 100

    service.packer.close()
    spool.upload_queued()
    spool.close()
    last = max(backup.archive.list_packs())
    assert last.at_ms == service.progress().newest_ms
    assert image_contents(backup.image(last)) == {b"a": b"1"}


def test_restore_tells_an_idle_period_from_a_gap() -> None:
    backup, write = Timeline(), set_payload(b"key")
    backup.run(1, write)
    backup.run(100, None)
    backup.run(1, write)
    backup.now_s += 100  # No node responds.
    backup.run(1, write)
    backup.run(HOUR_S + 100, None)
    listing = backup.archive.list_packs()

    def notes(second: int, running_ms: int = 0) -> str:
        at_ms = START_MS + 1000 * second
        return "".join(
            gap_notes(backup.archive, listing, recovery_point_before(listing, at_ms), at_ms, running_ms)
        )

    spans = [[(each - START_MS) // 1000 for each in span] for span in restorable_spans(listing)]
    assert spans == [[1, 102], [203, 203 + HOUR_S]]
    assert notes(50).endswith(f"no data changed from then until {format_time(START_MS + 101_000)} UTC")
    assert notes(150) == "the nearest recovery point is 48 s before --at"
    assert "no data changed" in notes(2000)
    assert notes(backup.now_s).endswith("100 s before --at; the cluster was idle, or the backup had stopped")
    assert "no data changed" in notes(backup.now_s, backup.now_ms)
    assert "no data changed" not in notes(150, backup.now_ms)

    # A renamed segment cannot pass the gap off as idle.
    after_gap = recovery_point_before(listing, START_MS + 203_000)
    renamed = after_gap._replace(idle_until_ms=after_gap.at_ms)
    backup.target.objects[str(renamed)] = backup.target.objects.pop(str(after_gap))
    listing = backup.archive.list_packs()
    assert "no data changed" not in notes(150)


def test_scheduled_verification_is_killed_at_its_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, spool = tmp_path / "hangs", tmp_path / "spool"
    program.write_text('#!/bin/sh\n: > "$TMPDIR/half-restored"\nexec sleep 600\n')
    program.chmod(0o700)
    spool.mkdir()
    monkeypatch.setattr(sys, "executable", str(program))
    assert "timed out after 0.2 s" in verify_in_subprocess("file:///unused", "", spool, 0.2)
    assert not list(spool.iterdir())
