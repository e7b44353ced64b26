"""The plan of `comity deploy restore` on fake hosts, and the parts of it and of `undo` that need no host."""

import contextlib
import io
import itertools
import shutil
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from typer.testing import CliRunner

from comity.cli.deploy_releases import app
from comity.formats.versions import FLOOR
from comity.ops.deploy import (
    admin_profile,
    agent,
    checks,
    membership,
    node_settings,
    programs,
    target_check,
    undo,
)
from comity.ops.deploy.deployment import Deployment, NewHost
from comity.ops.deploy.host import Host, HostError, HostFacts, HostUnreachableError, ServiceFacts
from comity.ops.deploy.remote import agent_program
from comity.ops.deploy.restore import steps as restore_steps
from comity.ops.deploy.restore import survey as restore_survey
from comity.ops.deploy.restore.record import Request
from comity.ops.deploy.restore.source import Archive, Restored, choose_time_ms, next_target
from comity.ops.deploy.restore.steps import compare_counts
from comity.ops.deploy.restore.task import plan_restore
from comity.ops.deploy.target_access import Listing
from comity.ops.deploy.undo import choose_event
from comity.ops.errors import CommandError
from comity.ops.hosts.creation import create_directory
from comity.ops.hosts.layout import NODE_SERVICE
from comity.ops.hosts.nodes import current_hosts
from comity.ops.node_status import NodeStatus
from comity.server.pki_dir import PkiDirectory
from comity.version import __version__

TARGET = "file:///var/backups/comity"


@dataclass
class Machine:
    node: int = 0
    data: str = ""
    is_running: bool = False
    aside: list[str] = field(default_factory=list)


def place_of(host, name: str) -> str:
    """Return the key in `World.machines` for a service's name or data directory, such as "host1-6380"."""
    return f"{host}{name.rpartition('comity')[2]}"


class World:
    """Stands for the hosts and their cluster. The backup is on host2, and host4 is blank."""

    url = ""
    version = __version__

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self.directory, self.authority = directory, (directory / "ca.crt").read_text()
        self.machines = {f"host{each}": Machine(each, "old", True) for each in (1, 2, 3)} | {
            "host4": Machine()
        }
        self.voters: set[int] = set()
        self.promotions: list[list[int]] = []
        self.responding: list[NodeStatus] = []
        self.installed_target, self.cluster_id = "", "restored"
        self.objects = {"run-0000000001-1-2000.whole": (1, b"")}
        self.restored_keys: dict[str, int] = {}
        self.is_restorable, self.is_staged, self.changes_left, self.backed_up_to = True, False, -1, ""
        monkeypatch.setattr(Deployment, "cluster", self)
        monkeypatch.setattr(Deployment, "install", lambda _, node, start=True: self.install(node, start))
        monkeypatch.setattr(Deployment, "install_backup", lambda _, host, url, **__: self.install_backup(url))
        monkeypatch.setattr(
            Host,
            "facts",
            lambda host, _="", service=NODE_SERVICE, *__: self.facts(place_of(host, service.name)),
        )
        monkeypatch.setattr(Host, "run", lambda host, *words: self.run(str(host), *words))
        monkeypatch.setattr(agent, "call", self.call)
        monkeypatch.setattr(membership, "join", lambda _, node, names: self.install(node, True))
        monkeypatch.setattr(membership, "promote", lambda _, nodes: self.promote(nodes))
        monkeypatch.setattr(restore_steps, "keyspaces_by_database", lambda _: {})
        for module, name in [
            (checks, "check_network"),
            (node_settings, "update_members"),
            (admin_profile, "saved_login"),
            (admin_profile, "create_profile"),
            (target_check, "check_target"),
            (restore_steps.backup_service, "execute"),
            (restore_survey, "backup_progress"),
            (restore_steps, "keyspace_statuses"),
        ]:
            monkeypatch.setattr(module, name, lambda *_, **__: [])

    def plan(self, *hosts: str, again: bool = False, **options):
        deployment = Deployment(self.directory, lambda _: None, 1)
        named = [NewHost.parse(each) for each in hosts]
        return plan_restore(deployment, named, Request(hosts=hosts, **options), again=again)

    def restore(self, *hosts: str) -> None:
        self.plan(*hosts).run(lambda _: None, lambda: True)

    def change(self) -> None:
        self.changes_left -= 1
        if self.changes_left == -1:
            raise CommandError("connection lost", 1)

    # -- the hosts

    def facts(self, name: str) -> HostFacts:
        if name not in self.machines:
            raise HostUnreachableError("no route to host")
        number, own = self.machines[name].node, {"authority": self.authority, "free_bytes": 1 << 40}
        node = ServiceFacts(
            installed_id=str(number),
            is_active=self.machines[name].is_running,
            data_id=number * bool(self.machines[name].data),
            settings=f"node = {number % 1000}",
            **own,
        )
        return HostFacts(
            version=self.version,
            memory_bytes=1 << 30,
            node=node if number else ServiceFacts(free_bytes=1 << 40),
            backup=ServiceFacts(installed_id="backup", **own) if name.startswith("host2") else ServiceFacts(),
        )

    def run(self, name: str, script: str, *words: str) -> str:
        if "disable" in script and words[0] != "comity-backup":
            self.change()
            self.machines[place_of(name, words[0])].is_running = False
        return ""

    def call(self, host, result, function, *arguments, **secrets):
        machine = self.machines[place_of(host, arguments[0] if function.startswith("move") else "")]
        if function == "inspect":
            return Archive(spans_ms=[(1000, 2000)], installed_target=self.installed_target)
        if function == "list_target":
            return Listing(objects=self.objects)
        if function == "put_object":
            return None
        if function == "has_staged":
            return self.is_staged
        self.change()
        if function == "build":
            if not self.is_restorable:
                raise CommandError("a segment is missing", 1)
            self.is_staged = True
            return Restored(2000, self.restored_keys, [])
        if function == "move_aside" and machine.data != "restored":
            assert not any(each.is_running for each in self.machines.values())
            machine.aside += filter(None, [machine.data])
            machine.data = ""
        if function == "move_in":
            machine.data = "restored"
        return ""

    def install(self, node, start: bool) -> None:
        self.change()
        machine = self.machines[place_of(node.address, node.service.name)]
        assert machine.data != "old", "an installer refuses the data of a rebuilt node"
        machine.node = node.id
        if start:
            if machine.data == "restored":
                self.voters.add(node.id)
            machine.is_running, machine.data = True, "written since"

    def promote(self, nodes) -> None:
        self.change()
        self.promotions.append([each.id for each in nodes])
        self.voters.update(self.promotions[-1])

    def install_backup(self, target: str) -> None:
        self.change()
        self.backed_up_to = target

    # -- the cluster

    def execute(self, *words):
        return [words[-1], self.cluster_id]

    def statuses(self):
        return self.responding

    def state(self):
        leader = NodeStatus(1, "", {"groups": {"default": {"members": {"voters": self.voters}}}})
        return SimpleNamespace(leader=leader)

    def wait(self, *_) -> None: ...

    wait_for_machines = wait

    def verify(self, *_, **__) -> None: ...


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("restore") / "secrets"
    create_directory(directory, "comity", {each: [f"host{each}"] for each in (1, 2, 3)}, TARGET)
    return directory


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch, secrets: Path, tmp_path: Path) -> World:
    return World(monkeypatch, shutil.copytree(secrets, tmp_path / "secrets"))


@pytest.mark.slow
def test_restore_survives_any_interruption_and_moves_only_the_old_data(monkeypatch, secrets, tmp_path):
    hosts = ("host1", "host2", "host4")
    for changes in itertools.count():
        world = World(monkeypatch, shutil.copytree(secrets, tmp_path / str(changes)))
        world.changes_left = changes
        with contextlib.suppress(CommandError):
            world.restore(*hosts)
            break
        has_started = any(each.data == "written since" for each in world.machines.values())
        plan = world.plan(*hosts)
        assert not (has_started and plan.losses)
        assert plan.losses or not any("move" in each.text for each in plan.steps)
        world.restore(*hosts)
        world.restore(*hosts)
        assert world.voters == {1, 2, 4}
        assert [each.aside for each in world.machines.values()] == [["old"], ["old"], [], []]
        assert world.backed_up_to.startswith(f"{TARGET}/restored-")
    assert changes > 15


@pytest.mark.slow
def test_restore_replaces_every_node_of_each_host_and_lets_other_hosts_vote_first(monkeypatch, tmp_path):
    nodes = {node: [f"host{(node + 1) // 2}"] for node in range(1, 7)}
    create_directory(tmp_path / "secrets", "comity", nodes, TARGET, per_host=2)
    places = [f"host{host}{suffix}" for host in (1, 2, 3, 4) for suffix in ("", "-6380")]
    for changes in (8, 13, 19, 25, 28):
        world = World(monkeypatch, shutil.copytree(tmp_path / "secrets", tmp_path / str(changes)))
        world.machines = {
            place: Machine(node, "old", True) if node in nodes else Machine()
            for node, place in enumerate(places, 1)
        }
        world.changes_left = changes
        with pytest.raises(CommandError, match="connection lost"):
            world.restore("host1", "host2", "host4")
        world.restore("host1", "host2", "host4")
        assert world.promotions == [[1, 2], [7, 8], [4]]
        assert [each.aside for each in world.machines.values()] == [["old"]] * 4 + [[]] * 4
        assert [each.is_running for each in world.machines.values()] == [True] * 4 + [False] * 2 + [True] * 2
        assert sorted(current_hosts(PkiDirectory(world.directory))) == [1, 2, 3, 4, 7, 8]


@pytest.mark.slow
def test_backup_that_cannot_be_restored_stops_nothing(world):
    world.is_restorable = False
    with pytest.raises(CommandError, match="segment is missing"):
        world.restore("host1", "host2", "host4")
    assert [each.is_running for each in world.machines.values()] == [True, True, True, False]
    assert list(current_hosts(PkiDirectory(world.directory))) == [1, 2, 3]


@pytest.mark.slow
def test_second_restore_needs_other_options_or_again_and_asks(world):
    world.restore()
    assert not world.plan().losses
    assert world.plan(again=True).losses
    assert world.plan(at="10m ago").losses


@pytest.mark.slow
def test_restore_fails_as_long_as_a_keyspace_is_missing(world, monkeypatch):
    world.restored_keys = {"orders": 1}
    for _ in range(2):
        with pytest.raises(CommandError, match="lacks the restored keyspaces orders"):
            world.restore()
    found = [SimpleNamespace(name="orders", shards=[{"keys": 1}])]
    monkeypatch.setattr(restore_steps, "keyspace_statuses", lambda _: found)
    world.restore()
    assert "has finished already" in world.plan().result
    assert world.machines["host1"].aside == ["old"]


@pytest.mark.slow
def test_cluster_that_has_lost_its_data_is_not_taken_for_the_restored_one(world):
    world.restore()
    for world.cluster_id in ("", "another"):
        with pytest.raises(CommandError, match=r"no longer have its data.*--again"):
            world.plan()


@pytest.mark.slow
def test_blank_host_gets_the_program_for_a_bucket_before_the_restore_asks(world, monkeypatch):
    shown, installed = [], []

    def call(host, result, function, *arguments, **secrets):
        if function == "list_target" and not installed:
            return Listing(needs_program=True)
        return world.call(host, result, function, *arguments, **secrets)

    monkeypatch.setattr(agent, "call", call)
    monkeypatch.setattr(programs.Release, "at", lambda _: SimpleNamespace(program="comity", version="0.9.0"))
    monkeypatch.setattr(programs, "survey", lambda *_: programs.Programs())
    monkeypatch.setattr(programs, "check", lambda *_: None)
    monkeypatch.setattr(programs, "put", lambda host, *_: installed.append(host))
    deployment = Deployment(world.directory, shown.append, 1)
    plan = plan_restore(deployment, [], Request(source="s3://bucket/kv"), package=Path("wheels"))
    assert not installed
    with pytest.raises(CommandError, match="cancelled"):
        plan.run(shown.append, lambda: False, pytest.fail)
    assert len(installed) == 1
    assert "days ago) in s3://bucket/kv" in shown[-1]


def test_restore_needs_a_package_if_the_hosts_release_precedes_the_previous_one(world, monkeypatch):
    def plan_with(newest_format):
        found = programs.Programs(contents=programs.Contents(world.version, newest_format))
        monkeypatch.setattr(programs, "survey", lambda _: found)
        return world.plan()

    world.version = "0.1.0"
    assert plan_with(FLOOR).steps
    with pytest.raises(CommandError, match=r"0\.1\.0, which is too old .* --package"):
        plan_with(FLOOR - 1)


def run_until(plan, text: str) -> None:
    for step in itertools.takewhile(lambda each: not each.text.startswith(text), plan.steps):
        step.action()


def test_restore_that_left_the_old_cluster_running_begins_anew(world):
    run_until(world.plan(), "stop")
    assert world.plan().steps[0].text.startswith("stop")
    status = {"groups": {"default": {"leader": 1}}, "format": 1, "newest_format": 1}
    world.responding = [NodeStatus(1, "host1:6379", status)]
    assert world.plan().steps[0].text.startswith("restore the backup")


@pytest.mark.slow
def test_started_restore_continues_only_with_its_options_and_its_data(world):
    run_until(world.plan(), "let node")
    with pytest.raises(CommandError, match="may have accepted writes"):
        world.plan(at="10m ago")
    world.machines["host2"].data = ""
    with pytest.raises(CommandError, match="no longer has the data"):
        world.plan()
    assert world.plan(again=True).losses


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["issue", "let node"])
def test_no_task_starts_nodes_in_the_middle_of_a_restore(world, stage):
    run_until(world.plan(), stage)
    for task in ("install", "add host4", "rebuild 3", "replace 3 host4", "upgrade --finalize", "rollback"):
        result = CliRunner().invoke(app, [*task.split(), "--secrets", str(world.directory), "--yes"])
        assert "restore is unfinished" in result.output, task


@pytest.mark.slow
def test_unfinished_restore_takes_another_target_for_its_backup(world):
    run_until(world.plan(target="file:///srv/taken"), "start a backup")
    with pytest.raises(CommandError, match="needs a new target"):
        world.plan(target=TARGET)
    plan = world.plan(target="file:///srv/new")
    plan.run(print, pytest.fail)
    assert world.backed_up_to == "file:///srv/new"
    assert not world.plan(target="file:///srv/new").losses


@pytest.mark.slow
def test_old_record_is_not_taken_for_a_new_restore(world, monkeypatch):
    def wait_a_day() -> None:
        later_s = time.time() + 86_400
        monkeypatch.setattr(time, "time", lambda: later_s)

    run_until(world.plan(), "stop")
    wait_a_day()
    assert world.plan().steps[0].text.startswith("restore the backup")
    world.restore()
    wait_a_day()
    with pytest.raises(CommandError, match="--again"):
        world.plan()


def test_outdated_copy_of_the_directory_stops_nothing(world):
    world.installed_target = f"{TARGET}/restored-20260101T000000Z"
    with pytest.raises(CommandError, match="newest copy"):
        world.plan()
    assert world.plan(source=TARGET).losses
    world.responding = [NodeStatus(4, "host4:6379", {"groups": {}, "format": 1, "newest_format": 1})]
    with pytest.raises(CommandError, match="no record of node 4"):
        world.plan(source=TARGET)


@pytest.mark.slow
def test_rebuilt_node_returns_to_its_first_id_and_lost_hosts_must_be_left_out(world):
    pki = PkiDirectory(world.directory)
    pki.issue_node(1001, ["host1"])
    pki.revoke("node 1")
    world.machines["host1"].node = 1001
    del world.machines["host3"]
    with pytest.raises(CommandError, match="name all hosts"):
        world.plan()
    assert any("host3 cannot be reached" in each for each in world.plan("host1", "host2", "host4").losses)
    world.restore("host1", "host2", "host4")
    assert current_hosts(PkiDirectory(world.directory)) == {1: "host1", 2: "host2", 4: "host4"}


def test_restore_refuses_to_back_up_to_the_old_target(world):
    with pytest.raises(CommandError, match="needs a new target"):
        world.plan(target=f"{TARGET}/")


@pytest.mark.parametrize(("at_ms", "chosen_ms"), [(None, 90), (15, 15), (50, 20), (99, 90)])
def test_chosen_time_is_the_latest_that_the_backup_covers(at_ms, chosen_ms):
    assert choose_time_ms(TARGET, [(10, 20), (80, 90)], at_ms) == chosen_ms


@pytest.mark.parametrize("spans_ms", [[], [(10, 20)]])
def test_time_before_all_recovery_points_is_refused(spans_ms):
    with pytest.raises(CommandError, match="--from"):
        choose_time_ms(TARGET, spans_ms, 5)


def test_targets_of_later_restores_do_not_nest():
    first = next_target("s3://bucket/", "20260101T000000Z")
    assert next_target(first, "20260102T000000Z") == "s3://bucket/restored-20260102T000000Z"


def test_counts_name_lost_keys_and_missing_keyspaces():
    found = [SimpleNamespace(name="a", shards=[{"keys": 1}, {"keys": 2}])]
    assert compare_counts({"a": 3, "b": 1, "empty": 0}, found, {}) == (["a: 3 restored, 3 now"], ["b"])
    assert "fewer" in compare_counts({"a": 4}, found, {})[0][0]


def test_moving_in_can_be_repeated_after_any_rename(tmp_path, monkeypatch):
    monkeypatch.setattr(agent_program, "_sync", lambda _: None)
    rename = Path.rename
    for allowed in range(5):
        data, names = tmp_path / str(allowed), ["identity.json", "wal"]
        for folder, text in ((data, "old"), (Path(f"{data}.{agent_program.STAGING}/node"), "new")):
            folder.mkdir(parents=True)
            for name in names:
                (folder / name).write_text(text)
        renames = iter([rename] * allowed)
        with monkeypatch.context() as patch, contextlib.suppress(StopIteration):
            patch.setattr(Path, "rename", lambda *paths, renames=renames: next(renames)(*paths))
            agent_program.move_aside(str(data), "aside")
            agent_program.move_in(str(data), "aside")
        assert agent_program.has_staged(str(data), "aside")
        aside = Path(agent_program.move_aside(str(data), "aside"))
        agent_program.move_in(str(data), "aside")
        assert [(each / name).read_text() for each in (data, aside) for name in names] == 2 * ["new"] + 2 * [
            "old"
        ]


def test_environment_files_are_read_as_systemd_does():
    text = '# A=comment\nOPTIONS=--keep 30d \n URL = "file:///a \\"b\\" \\$c\\d"\n'
    text += "KEY='x\"$y'\nLONG=a\\\nb\nEMPTY=\n"
    assert agent_program.parse_environment(text) == {
        "OPTIONS": "--keep 30d",
        "URL": 'file:///a "b" $c\\d',
        "KEY": 'x"$y',
        "LONG": "ab",
        "EMPTY": "",
    }


def test_undo_takes_the_latest_event_unless_a_repeat_would_undo_the_undo():
    flush, swap = (
        SimpleNamespace(flush=msgspec.UNSET, number=1, command="FLUSHALL"),
        SimpleNamespace(flush=msgspec.UNSET, number=2, command="SWAPDB"),
    )
    assert choose_event([flush], None) is choose_event([flush, swap], 1) is flush
    for events, number in (([flush, swap], None), ([flush], 2), ([], None)):
        with pytest.raises(CommandError):
            choose_event(events, number)


def test_undo_is_repeated_only_until_it_has_finished(world, monkeypatch):
    events, cluster = (
        [SimpleNamespace(flush=msgspec.UNSET, number=1, command="FLUSHALL", token="a")],
        ["first"],
    )

    ending = [b""]

    @contextlib.contextmanager
    def session(*_, **__):
        keyboard, output = io.BytesIO(), [ending[0], b"preview\ncontinue? [y/N]:"]
        yield keyboard, SimpleNamespace(read=lambda *_: output.pop())
        if keyboard.getvalue() and not world.is_restorable:
            raise HostError("it is partly restored")

    def replaces_data(*options: str, agrees: bool = True) -> bool:
        deployment = Deployment(world.directory, print, 1)
        with deployment.locked():
            plan = undo.plan_undo(deployment, None, options)
            plan.run(print, lambda: agrees)
        assert plan.losses or (not plan.steps and "nothing was changed" in plan.result)
        return bool(plan.losses)

    monkeypatch.setattr(agent, "session", session)
    monkeypatch.setattr(undo, "recorded_events", lambda _: events)
    monkeypatch.setattr(undo, "cluster_id", lambda _: cluster[0])
    world.execute = lambda *_: ("token", 1)
    with pytest.raises(CommandError, match="cancelled"):
        replaces_data(agrees=False)
    world.is_restorable = False
    with pytest.raises(CommandError, match="partly restored"):
        replaces_data()
    world.is_restorable = True
    assert [replaces_data("--database=1"), replaces_data("--database=1")] == [True, False]
    assert [replaces_data(), replaces_data(), replaces_data("--partial")] == [True, False, False]
    events.append(SimpleNamespace(flush=msgspec.UNSET, number=2, command="FLUSHALL", token="b"))
    assert [replaces_data(), replaces_data()] == [True, False]
    cluster[0] = "restored to before the undo"
    world.is_restorable, ending[0] = False, b"comity restore: the restore is incomplete"
    for options, reason in (
        ([], "incomplete"),
        (["--partial"], "incomplete"),
        (["--partial"], "only in part"),
    ):
        with pytest.raises(CommandError, match=reason):
            replaces_data(*options)
