"""`comity deploy upgrade` of a cluster below the floor, on fake hosts that may fail before any change."""

import contextlib
import itertools
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.upgrade_hosts import FORMATS, NODES, OLD, ROLES, SECOND_NODES, A, B, C, World

from comity.formats.versions import FLOOR
from comity.ops.deploy import offline_upgrade, programs, startup
from comity.ops.deploy.host import Host, HostUnreachableError
from comity.ops.deploy.offline_upgrade import Directory
from comity.ops.deploy.programs import Contents
from comity.ops.deploy.upgrade import plan_rollback, plan_upgrade
from comity.ops.errors import CommandError


class OldWorld(World):
    """Its nodes raise their data once all run a release with a floor. Only those report a status."""

    def __init__(self, monkeypatch, release=OLD, nodes=NODES):
        super().__init__(monkeypatch, nodes)
        self.format, self.copies, self.size_bytes = FLOOR - 1, {}, 1
        for machine in self.machines.values():
            machine.selected = machine.node = machine.second_node = release
            machine.backup = machine.backup and release
        monkeypatch.setattr(Host, "systemctl", lambda host, verb, unit: self.control(host, verb, unit.name))
        monkeypatch.setattr(offline_upgrade, "check_host", lambda _, node: self.facts(node))
        monkeypatch.setattr(offline_upgrade, "measure", self.measure)
        monkeypatch.setattr(offline_upgrade, "copy_directory", self.copy)

    def control(self, host, verb, service):
        self.change()
        machine = self.machines[host]
        setattr(machine, ROLES[service], None if verb == "stop" else machine.selected)
        releases = set(map(self.release_of, self.all_nodes))
        assert verb == "stop" or not {OLD, B} <= releases
        if releases == {B}:
            self.format = FORMATS[B]

    def measure(self, node, release):
        return Directory(self.size_bytes, node in self.copies)

    def copy(self, node, release):
        self.change()
        assert not any(map(self.release_of, self.all_nodes))
        self.copies[node] = self.format

    def statuses(self):
        readable = {each.id for each in self.all_nodes if self.release_of(each) == A or self.format >= FLOOR}
        return [each for each in super().statuses() if each.node in readable]

    def is_untouched(self, release=OLD):
        return self.running() == {each.selected for each in self.machines.values()} == {release}


def test_old_cluster_stops_only_with_consent_and_has_no_rollback(monkeypatch):
    world = OldWorld(monkeypatch)
    plan = plan_upgrade(world, B, finalize=False)
    assert "all nodes must stop" in plan.losses[0]
    with pytest.raises(CommandError, match="nothing was changed"):
        plan.run(world.report, lambda: False)
    assert world.is_untouched()
    world.run(plan)
    assert (world.running(), world.copies) == ({B}, dict.fromkeys(NODES, FLOOR - 1))
    with pytest.raises(CommandError, match="earlier-releases"):
        plan_rollback(world)


@pytest.mark.parametrize("nodes", [NODES, NODES + SECOND_NODES], ids=len)
def test_interrupted_upgrade_can_be_repeated_and_copies_only_old_data(monkeypatch, nodes):
    for changes in itertools.count():
        world = OldWorld(monkeypatch, nodes=nodes)
        world.changes_left = changes
        with contextlib.suppress(CommandError):
            world.upgrade(B)
            break
        world.upgrade(B)
        assert (world.running(), world.copies) == ({B}, dict.fromkeys(nodes, FLOOR - 1))
    assert changes > 15


@pytest.mark.parametrize("release", [OLD, A], ids=str)
def test_rolling_upgrade_that_was_begun_by_hand_ends_with_all_copies(monkeypatch, release):
    world = OldWorld(monkeypatch, release)
    machine = world.machines[NODES[2].host]
    machine.selected = machine.node = B
    world.upgrade(B)
    assert (world.running(), world.copies) == ({B}, dict.fromkeys(NODES, FLOOR - 1))


def test_unfinalized_cluster_of_the_last_release_finalizes_first_and_then_rolls(monkeypatch):
    world = OldWorld(monkeypatch, A)
    with pytest.raises(CommandError, match="first run comity deploy upgrade --finalize"):
        plan_upgrade(world, B, finalize=False)
    world.upgrade(None, finalize=True)
    assert not plan_upgrade(world, B, finalize=False).losses


@pytest.mark.parametrize("fault", ["MiB free", "has no data", "cannot be checked", "unknown setting"])
def test_no_node_stops_unless_all_can_be_copied_and_started(monkeypatch, fault):
    def unreachable(*_):
        raise HostUnreachableError("no route")

    world = OldWorld(monkeypatch)
    if fault == "MiB free":
        world.size_bytes = 1 << 41
    elif fault == "has no data":
        world.data = ()
    elif fault == "cannot be checked":
        monkeypatch.setattr(offline_upgrade, "check_host", unreachable)
    else:
        monkeypatch.setattr(startup, "settings_error", lambda *_: fault)
    with pytest.raises(CommandError, match=fault):
        world.upgrade(B)
    assert world.is_untouched()


def test_no_node_restarts_with_a_release_whose_floor_is_above_the_cluster(monkeypatch):
    world = World(monkeypatch)
    monkeypatch.setattr(programs, "put", lambda *_: Contents(C.version, FORMATS[C], floor=FORMATS[B]))
    with pytest.raises(CommandError, match="install that release on this machine"):
        world.upgrade(C)
    assert not world.restarts


@pytest.mark.slow
@pytest.mark.parametrize("is_linked", [False, True])
def test_copy_has_the_whole_directory_and_stays_on_its_disk(tmp_path, is_linked):
    def run(script, *arguments):
        return subprocess.check_output(["sh", "-euc", script, "sh", *arguments], text=True)

    data = disk = tmp_path / "disk"
    (disk / "wal").mkdir(parents=True)
    (disk / "wal" / "1").write_bytes(b"x" * 100_000)
    disk.chmod(0o750)
    if is_linked:
        (data := tmp_path / "link").symlink_to(disk)
    node = SimpleNamespace(host=SimpleNamespace(run=run), service=SimpleNamespace(data=str(data)))
    assert not offline_upgrade.measure(node, B).has_copy
    copy = Path(offline_upgrade.copy_directory(node, B))
    assert copy.parent == (data / "lost+found" if is_linked else tmp_path)
    assert [each.name for each in copy.rglob("*")] == ["wal", "1"]
    assert ((copy / "wal" / "1").read_bytes(), copy.stat().st_mode & 0o777) == (b"x" * 100_000, 0o750)
    assert (offline_upgrade.measure(node, B).has_copy, offline_upgrade.measure(node, C).has_copy) == (
        True,
        False,
    )
