"""Whatever a target loses, the backup reports only what can be restored, and repairs itself."""

import json
import random
import shutil
from pathlib import Path

import msgspec
import pytest
import typer
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.backup_timeline import DEFAULT_PLAN, Timeline, set_payload
from tests.support.memory_cluster import Cluster

from comity.backup import housekeeping
from comity.backup.archive import Archive, restorable_points
from comity.backup.errors import BackupError, TargetError
from comity.backup.format import WHOLE, parse_bundle_name
from comity.backup.housekeeping import Housekeeper
from comity.backup.inventory import take_inventory
from comity.backup.replay import replay
from comity.backup.service import Service
from comity.backup.spool import Spool
from comity.backup.targets import Folder
from comity.backup.verification_schedule import VerificationSchedule
from comity.cli import backup as backup_cli
from comity.node.runtime.alert_rules import AlertInput, backup_damaged, backup_outdated
from comity.node.runtime.messages.backup import CHECK_TARGET, Progress
from comity.ops.backup_common import recovery_point_before
from comity.ops.backup_control import watch_key_file
from comity.store.engines.memory import MemoryEngine

KEY = bytes(range(32))
PLAN = DEFAULT_PLAN._replace(rate=1 << 40)
KINDS = ("raft", "chain", "primary-backup", "paxos", "quorum", "gossip")


class Site:
    """A backup service whose threads the test replaces with calls."""

    def __init__(self, path: Path, kinds: tuple[str, ...] = ()) -> None:
        cluster = Cluster(3 if kinds else 1)
        cluster.elect()
        self.backup, self.path = BackupHarness(cluster, KEY), path
        self.objects, self.prefixes, self.data = self.backup.shelf.objects, ("plain", *kinds), {}
        for kind in kinds:
            self.backup.do("KEYSPACE", "CREATE", kind, "REPLICATION", kind)
        self.start("run")

    def start(self, run: str) -> None:
        backup, earlier = self.backup, self.status()
        backup.do("CONFIG", "SET", "comity-backup-run", run)
        backup.archive = Archive(backup.shelf, KEY)
        backup.archive.reserve_for_cluster("cluster")
        self.spool = Spool(backup.archive, self.path / run, 1 << 20)
        self.spool._unlock()
        seeds = list(map(str, backup.cluster.hosts))
        self.service = Service(backup, seeds, run, self.spool, PLAN, str, print, earlier)
        self.housekeeper = Housekeeper(backup.archive, run, 10**6, print)
        backup.taker = self.service.capture

    def status(self) -> Progress:
        return msgspec.convert(json.loads(self.backup.do("COMITY.BACKUP")), Progress)

    def check(self) -> Progress:
        self.service.check_target()
        self.service.capture.poll_nodes()
        return self.status()

    def write(self) -> None:
        for prefix in self.prefixes:
            key = b"%s:%d" % (prefix.encode(), len(self.data))
            self.data[key] = b"value"
            self.backup.do("SET", key, "value")

    def step(self) -> None:
        self.service.request_due_snapshots()
        self.backup.once()
        self.spool.upload_queued()

    def settle(self) -> None:
        began_ms = self.backup.wall_ms()
        assert any(self.step() or self.check().newest_ms > began_ms for _ in range(30)), self.status()

    def restore(self, at_ms: int | None = None) -> dict[bytes, bytes] | None:
        """Return what `comity restore` restores, or None if it fails."""
        archive = Archive(self.backup.shelf, KEY)
        try:
            listing = archive.list_packs()
            point = recovery_point_before(listing, at_ms)
            return image_contents(replay(archive, listing, point, MemoryEngine()))
        except BackupError:
            return None

    def alerts(self) -> list[str]:
        statuses = {1: self.backup.cluster.hosts[1].cluster_status.local_status()}
        given = AlertInput((1,), statuses, {}, {}, 0, {}, {}, 0)
        return [rule.__name__ for rule in (backup_damaged, backup_outdated) if rule(given)]


def harm(objects: dict[str, bytes], draw: random.Random) -> None:
    names = sorted(objects)
    oldest = names[: draw.randint(1, len(names))]
    truncates = draw.random() < 0.5
    for name in draw.choice(([draw.choice(names)], [draw.choice(names[-4:])], oldest, names)):
        if truncates:
            objects[name] = objects[name][: draw.randint(0, max(0, len(objects[name]) - 1))]
        else:
            del objects[name]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "kinds", "rounds"), [(1, (), 20), (3, KINDS, 5)])
def test_reports_agree_with_restores_after_random_losses(monkeypatch, tmp_path, seed, kinds, rounds) -> None:
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 3)
    site, draw, damaged = Site(tmp_path, kinds), random.Random(seed), 0
    site.settle()
    for _ in range(rounds):
        for _ in range(draw.randint(1, 3)):
            site.write()
            site.settle()
        if draw.random() < 0.5:
            site.housekeeper.compact()
        if draw.random() < 0.3:  # The snapshots in progress lose segments too.
            site.service.capture.request_snapshots()
            site.step()
        harm(site.objects, draw)
        status = site.check()
        assert status.recent_loss
        assert bool(status.newest_ms) != bool(status.damage)
        assert site.alerts() == ["backup_damaged"] * bool(status.damage)
        assert status.damage or site.restore() == site.data
        damaged += bool(status.damage)

        restorable = site.restore()
        site.housekeeper.expire(draw.choice((0, site.backup.wall_ms())))
        assert restorable is None or site.restore() == restorable
        try:
            inventory = take_inventory(Archive(site.backup.shelf, KEY))
        except BackupError:
            assert site.restore() is None
        else:
            assert inventory.has_latest == (site.restore() is not None)
            for span in inventory.spans[-2:]:
                assert site.restore(draw.randint(*span)) is not None

        site.settle()  # No write is needed for the repair.
        assert site.restore() == site.data
    assert damaged > rounds // 3


@pytest.mark.slow
def test_housekeeping_is_no_loss_and_a_check_makes_two_requests(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 2)
    site = Site(tmp_path)
    for _ in range(4):
        site.write()
        site.settle()
        site.housekeeper.compact()
        site.service.capture.request_snapshots()
        site.housekeeper.expire(site.backup.wall_ms())
    requests, shelf = [], site.backup.shelf
    for name in ("get", "get_start", "put", "sizes"):
        method = getattr(shelf, name)
        monkeypatch.setattr(shelf, name, lambda *args, f=method: requests.append(f) or f(*args))
    assert (site.check().recent_loss, len(requests)) == ("", 2)


def test_bundle_whose_upload_seemed_to_fail_is_watched_once_it_is_the_only_copy(monkeypatch, tmp_path):
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 2)
    site = Site(tmp_path)
    for _ in range(2):
        site.write()
        site.settle()

    def lose_reply(name: str, data: bytes) -> None:
        site.objects[name] = data
        if name.endswith(".bundle"):
            raise TargetError("no reply")

    with monkeypatch.context() as patch:
        patch.setattr(site.backup.shelf, "put", lose_reply)
        with pytest.raises(TargetError):
            site.housekeeper.compact()
    (bundle,) = filter(parse_bundle_name, site.objects)
    site.housekeeper.compact()
    del site.objects[bundle]
    assert bundle in site.check().recent_loss


def test_label_is_repaired_if_a_late_duplicate_of_an_upload_takes_its_version_back(monkeypatch, tmp_path):
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 2)
    site = Site(tmp_path)
    first = site.objects["label"]
    for _ in range(2):
        site.write()
        site.settle()
    site.housekeeper.compact()
    second, site.objects["label"] = site.objects["label"], first
    assert (site.check().recent_loss, site.objects["label"]) == ("", second)
    assert first != second


def test_status_of_a_target_fails_only_without_any_restorable_point(monkeypatch, tmp_path, capsys) -> None:
    site = Site(tmp_path)
    for _ in range(3):
        site.write()
        site.settle()
    monkeypatch.setattr(backup_cli, "archive_at", lambda *_: Archive(site.backup.shelf, KEY))
    for lost, code in ((sorted(site.objects)[-1:], 0), (site.objects.keys() - {"label"}, 1)):
        site.objects |= dict.fromkeys(lost, b"torn")
        with pytest.raises(typer.Exit) as raised:
            backup_cli.status(place="shelf://")
        assert (raised.value.exit_code, "the latest recovery point" in capsys.readouterr().err) == (
            code,
            True,
        )


def test_restarted_backup_withdraws_a_recovery_point_that_was_lost_meanwhile(tmp_path) -> None:
    site = Site(tmp_path)
    site.write()
    site.settle()
    site.start("run2")
    assert site.check().newest_ms
    site.objects.clear()
    site.start("run3")
    assert (site.check().newest_ms, site.alerts()) == (0, ["backup_damaged"])
    site.settle()
    assert (site.restore(), site.alerts()) == (site.data, [])


def test_idle_backup_ages_while_its_target_cannot_be_listed(monkeypatch, tmp_path) -> None:
    def fail() -> None:
        raise TargetError("the target is down")

    site = Site(tmp_path)
    site.settle()
    site.settle()
    monkeypatch.setattr(site.backup.shelf, "sizes", fail)
    before = site.check()
    site.step()
    assert (site.check().newest_ms, before.trouble) == (before.newest_ms, "the target is down")


def test_check_that_waits_out_an_outage_reports_its_cause(monkeypatch, tmp_path) -> None:
    site, seen = Site(tmp_path), []
    site.settle()
    shelf, sizes = site.backup.shelf, site.backup.shelf.sizes()
    monkeypatch.setattr(shelf, "trouble", "SlowDown")
    monkeypatch.setattr(shelf, "sizes", lambda: seen.append(site.service.progress().trouble) or sizes)
    assert (site.check().trouble, seen) == ("", ["SlowDown"])


def test_node_passes_on_a_request_for_a_check_and_notices_an_old_process(tmp_path) -> None:
    site = Site(tmp_path)
    capture = site.service.capture
    site.check()
    assert (capture.is_check_wanted, site.alerts()) == (False, [])
    site.backup.do("COMITY.BACKUP", CHECK_TARGET)
    capture.progress = lambda: Progress(process="1 on old")
    capture.poll_nodes()
    assert (capture.is_check_wanted, site.alerts()) == (True, ["backup_outdated"])


@pytest.mark.parametrize("run", ["run", "the_next_run"])
@pytest.mark.parametrize("is_bundled", [False, True])
@pytest.mark.parametrize("truncates", [False, True])
def test_retention_keeps_the_last_restorable_point(monkeypatch, run, is_bundled, truncates) -> None:
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 3)
    backup = Timeline(DEFAULT_PLAN._replace(snapshot_s=10))
    backup.run(19, set_payload(b"key"))
    archive, objects = backup.archive, backup.target.objects
    housekeeper = Housekeeper(archive, run, 1, print)
    if is_bundled:
        housekeeper.compact()
        housekeeper.expire(0)
    if run != "run":
        archive.stored_sizes.clear()
    before = archive.list_packs()
    snapshot = next(name for name in objects if name.startswith(f"run-{max(before).first:010d}"))
    if truncates:
        objects[snapshot] = objects[snapshot][
            : parse_bundle_name(snapshot).index_bytes + 1 if is_bundled else -1
        ]
    else:
        del objects[snapshot]
    housekeeper.expire(backup.now_ms)
    assert restorable_points(archive.list_packs()) >= {n for n in before if n.kind == WHOLE and n.first == 1}


def test_deleted_directory_is_created_again_but_not_in_place_of_an_unmounted_disk(tmp_path) -> None:
    folder = Folder(tmp_path / "target")
    folder.put("a", b"")
    shutil.rmtree(folder.path)
    folder.put("b", b"")
    assert folder.sizes() == {"b": 0}
    shutil.rmtree(folder.path)
    folder._device += 1
    with pytest.raises(TargetError):
        folder.put("c", b"")


def test_lost_or_replaced_key_file_is_noticed(tmp_path) -> None:
    (path := tmp_path / "key").write_text("ab" * 32)
    problem = watch_key_file(f"file:{path}")
    assert not problem()
    for change in (lambda: path.write_text("cd" * 32), lambda: path.write_text("ab"), path.unlink):
        change()
        assert str(path) in problem()
        assert "generate" not in problem()


def test_restarts_postpone_neither_a_test_restore_nor_its_failure(tmp_path) -> None:
    now_ms = 1_000_000

    def restart(verified_ms: int = 0) -> VerificationSchedule:
        return VerificationSchedule(tmp_path / "record", 100, verified_ms, lambda: now_ms)

    restart().start(now_ms)
    now_ms += 99_000
    assert not restart().is_due
    now_ms += 1000
    assert restart().is_due
    with pytest.raises(ZeroDivisionError):
        restart().run(lambda: str(1 / 0))
    assert not restart().is_due
    now_ms += 1000
    assert restart().is_due
    restart().run(lambda: "corrupt")
    assert (restart().record.error, restart().is_due) == ("corrupt", True)
    restart().run(str)
    assert (restart().record.verified_ms, restart().is_due) == (now_ms, False)
    now_ms += 150_000
    assert restart().is_due
    assert not restart(verified_ms=now_ms - 1).is_due  # A process on another host made that test.
