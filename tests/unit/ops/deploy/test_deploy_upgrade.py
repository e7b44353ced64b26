"""The plans of `comity deploy upgrade` and `rollback`, on fake hosts that may fail before any change."""

from __future__ import annotations

import contextlib
import io
import itertools
import json
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.formats.versions import SUPPORTED
from comity.node.runtime.backup_messages import Progress
from comity.ops.deploy import programs, rolling, startup, upgrade
from comity.ops.deploy.deployment import Node
from comity.ops.deploy.host import Host, HostFacts, ServiceFacts
from comity.ops.deploy.programs import Contents, Previous, Programs, Release
from comity.ops.deploy.upgrade import plan_rollback, plan_upgrade
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import Instance
from comity.ops.node_status import NodeStatus

A, B, C = (Release(Path("wheel"), version, "0") for version in ("0.3.0", "0.4.0", "0.10.0"))
FORMATS = {A: 11, B: 12, C: 13}
BY_PROGRAM = {each.program: each for each in FORMATS}
NODES = [Node(number, f"host{number}", Host(f"host{number}")) for number in (1, 2, 3)]
SECOND_NODES = [Node(each.id + 3, each.address, each.host, Instance(1, 2)) for each in NODES]
LEADER = 1
ROLES = {"comity": "node", "comity-6380": "second_node", "comity-backup": "backup"}


@dataclass
class Machine:
    selected: Release = A
    node: Release | None = A
    second_node: Release | None = A
    backup: Release | None = None
    previous: Previous | None = None


class World:
    """Stands for the deployment, its cluster and its hosts. The backup is on the host of node 2."""

    url = ""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, nodes: list[Node] = NODES) -> None:
        self.all_nodes = nodes
        self.machines = {each.host: Machine() for each in NODES}
        self.machines[NODES[1].host].backup = A
        self.cluster, self.format, self.restarts = self, 11, []
        self.crashing: Release | None = None
        self.blockers: list[str] = []
        self.stopped_together: list[set[Host]] = []
        self.changes_left, self.data = -1, ("wal",)
        for name in ("survey", "put", "remember", "switch"):
            monkeypatch.setattr(programs, name, getattr(self, name))
        monkeypatch.setattr(programs, "check_runnable", lambda *_: None)
        monkeypatch.setattr(Host, "systemctl", lambda host, _, service: self.restart(host, service.name))
        monkeypatch.setattr(startup, "update_unit", lambda _: None)
        monkeypatch.setattr(startup, "settings_error", lambda *_: "")
        monkeypatch.setattr(rolling, "check_host", lambda _, node: self.facts(node))
        monkeypatch.setattr(upgrade, "backup_progress", lambda _: None)

    def run(self, plan) -> None:
        plan.run(self.report, lambda: True)

    def upgrade(self, release, finalize=False) -> None:
        self.run(plan_upgrade(self, release, finalize=finalize))

    def running(self) -> set[Release | None]:
        return {*map(self.release_of, self.all_nodes), self.machines[NODES[1].host].backup}

    def release_of(self, node: Node) -> Release | None:
        return getattr(self.machines[node.host], ROLES[node.service.name])

    def change(self) -> None:
        self.changes_left -= 1
        if self.changes_left == -1:
            raise CommandError("connection lost", 1)

    # -- the hosts

    def survey(self, host, release=None) -> Programs:
        machine = self.machines[host]
        running = {name: getattr(machine, role) for name, role in ROLES.items()}
        return Programs(
            selected=machine.selected.program,
            contents=Contents(machine.selected.version, FORMATS[machine.selected]),
            previous=machine.previous,
            interpreters=tuple((name, f"{each.folder}/bin/python") for name, each in running.items() if each),
            free_bytes=1 << 40,
        )

    def put(self, host, release, like, report) -> Contents:
        self.change()
        return Contents(release.version, FORMATS[release])

    def remember(self, host, version, newest_format) -> None:
        self.change()
        self.machines[host].previous = Previous(version, newest_format, self.machines[host].selected.program)

    def switch(self, host, program, report) -> None:
        self.change()
        self.machines[host].selected = BY_PROGRAM[program]

    def restart(self, host, service) -> None:
        self.change()
        machine, before = self.machines[host], len(self.responding())
        self.restarts.append(f"{service} on {host}")
        self.stopped_together.append(
            {host, *(each.host for each in self.all_nodes if not self.release_of(each))}
        )
        setattr(machine, ROLES[service], None if machine.selected == self.crashing else machine.selected)
        assert len(self.responding()) >= min(2, before)

    # -- the deployment

    def report(self, text) -> None: ...

    def members(self):
        return self.all_nodes

    nodes = members

    def facts(self, where) -> HostFacts:
        return HostFacts(node=ServiceFacts(free_bytes=1 << 40, data_entries=self.data))

    def is_ours(self, authority) -> bool:
        return True

    def backup_host(self, nodes) -> Host:
        return NODES[1].host

    # -- the cluster

    def statuses(self) -> list[NodeStatus]:
        def status(release):
            return release and {
                "version": release.version,
                "format": self.format,
                "newest_format": FORMATS[release],
            }

        return [NodeStatus(each.id, each.redis, status(self.release_of(each))) for each in self.all_nodes]

    def responding(self):
        return {each.node: each for each in self.statuses() if each.status}

    def state(self):
        if 2 * len(self.responding()) <= len(self.all_nodes):
            raise CommandError("no majority", 1)
        leader = SimpleNamespace(node=LEADER, keyspaces={"default": {"members": {"learners": []}}})
        return SimpleNamespace(
            leader=leader, responding=self.responding(), removal_blockers=lambda _: iter(self.blockers)
        )

    def verify(self, *_) -> None:
        if len(self.responding()) < len(self.all_nodes):
            raise CommandError("a node is down", 1)

    wait_until_settled = verify

    def require_majority_without(self, nodes) -> None:
        assert not self.blockers

    def wait_for_recovery_point(self, watch) -> None: ...

    def wait(self, pending) -> None:
        assert not pending()

    def execute(self, command) -> None:
        self.format = min(FORMATS[each.node] for each in self.machines.values())


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


def test_upgrade_restarts_followers_then_the_leader_then_the_backup_and_does_not_finalize(world):
    world.upgrade(B)
    world.upgrade(B)
    assert world.restarts == [
        "comity on host2",
        "comity on host3",
        "comity on host1",
        "comity-backup on host2",
    ]
    assert world.format == 11


@pytest.mark.parametrize("is_repeated", [False, True])
def test_interrupted_upgrade_can_be_repeated_or_rolled_back_by_one_release(monkeypatch, is_repeated):
    for changes in itertools.count():
        world = World(monkeypatch)
        world.upgrade(B)
        world.changes_left = changes
        with contextlib.suppress(CommandError):
            world.upgrade(C)
            break
        if is_repeated:
            world.upgrade(C)
            assert world.running() == {C}
        elif all(each.selected == B for each in world.machines.values()):
            continue
        for _ in range(2):
            world.run(plan_rollback(world))
            assert world.running() == {B}
    assert changes > 10


def test_node_that_does_not_come_back_stops_the_upgrade_and_a_later_one_keeps_the_way_back(world):
    world.crashing = B
    for _ in range(2):
        with pytest.raises(CommandError, match=r"(?s)node 2 .* has not come back.*comity deploy rollback"):
            world.upgrade(B)
    assert set(world.restarts) == {"comity on host2"}
    world.upgrade(C)
    world.run(plan_rollback(world))
    assert world.running() == {A}


def test_finalizing_asks_and_rules_out_older_releases(world):
    assert "cannot be undone" in plan_upgrade(world, B, finalize=True).losses[0]
    world.upgrade(B, finalize=True)
    assert world.format == 12
    assert not plan_upgrade(world, None, finalize=True).losses
    with pytest.raises(CommandError, match="is finalized"):
        plan_rollback(world)
    with pytest.raises(CommandError, match="reads only up to 11"):
        world.upgrade(A)
    assert world.running() == {B}


def test_finalizing_is_refused_while_the_backup_runs_the_old_release(world):
    world.upgrade(B)
    world.machines[NODES[1].host].backup = A
    with pytest.raises(CommandError, match="backup on host2"):
        plan_upgrade(world, None, finalize=True)


def test_finalizing_is_refused_while_an_old_backup_runs_on_an_unknown_host(world, monkeypatch):
    world.backup_host, world.backup_target = lambda _: None, lambda: "s3://bucket"
    monkeypatch.setattr(upgrade, "backup_progress", lambda _: Progress(process="7 on far", is_outdated=True))
    with pytest.raises(CommandError, match="7 on far"):
        world.upgrade(B, finalize=True)
    assert world.format == 11


def test_rollback_is_refused_without_a_common_previous_release(world):
    with pytest.raises(CommandError, match="no previous release"):
        plan_rollback(world)
    world.upgrade(B)
    world.machines[NODES[2].host].previous = None
    with pytest.raises(CommandError, match="different releases"):
        plan_rollback(world)


def test_upgrade_asks_before_a_downgrade_or_an_unavailable_keyspace(world):
    assert not plan_upgrade(world, C, finalize=False).losses
    world.upgrade(C)
    assert "is older" in plan_upgrade(world, B, finalize=False).losses[0]
    world.blockers = ["keyspace 'small' has one replica"]
    assert "'small'" in plan_rollback(world).losses[0]


def test_upgrade_revives_a_cluster_that_is_down_but_starts_no_node_without_data(world):
    world.upgrade(B)
    for machine in world.machines.values():
        machine.node = None
    assert plan_upgrade(world, C, finalize=False).losses
    world.data = ()
    with pytest.raises(CommandError, match="has no data"):
        plan_rollback(world)
    world.data = ("wal",)
    world.upgrade(C)
    assert world.running() == {C}


def test_upgrade_is_refused_in_the_middle_of_a_rebuild(world):
    world.members = lambda: [*NODES, Node(1003, "host3", Host("host3"))]
    with pytest.raises(CommandError, match="comity deploy rebuild 3"):
        plan_upgrade(world, B, finalize=False)


def test_nodes_restart_host_by_host_and_never_on_two_hosts_together(monkeypatch):
    for changes in itertools.count():
        world = World(monkeypatch, NODES + SECOND_NODES)
        world.changes_left = changes
        with contextlib.suppress(CommandError):
            world.upgrade(B)
            break
        world.upgrade(B)
        assert world.running() == {B}
        world.run(plan_rollback(world))
        assert world.running() == {A}
        assert {len(hosts) for hosts in world.stopped_together} == {1}
    assert [each[-1] for each in world.restarts] == list("2233112")
    assert world.restarts[-2] == "comity on host1"
    world.crashing, world.changes_left = C, -1
    for _ in range(2):
        with pytest.raises(CommandError, match="has not come back"):
            world.upgrade(C)
    assert {len(hosts) for hosts in world.stopped_together} == {1}


def test_no_node_stops_for_a_release_that_rejects_a_setting_of_the_last_node(world, monkeypatch):
    def error(node, text, program):
        return "unknown setting" if (node.id, program) == (LEADER, A.program) else ""

    monkeypatch.setattr(startup, "settings_error", error)
    world.upgrade(B)
    with pytest.raises(CommandError, match="unknown setting"):
        plan_rollback(world)
    with pytest.raises(CommandError, match="unknown setting"):
        world.upgrade(A)
    assert world.running() == {B}


def test_stopped_backup_stays_stopped(world):
    world.machines[NODES[1].host].backup = None
    world.upgrade(B)
    assert world.running() == {B, None}


def test_this_release_can_describe_itself_to_others():
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exec(f"import comity.server.node, comity.backup.service\n{programs.DESCRIBE}", {})
    assert json.loads(output.getvalue())["format"] == SUPPORTED.newest


@pytest.mark.parametrize("names", [[], ["redis-5-py3-none-any.whl"], ["comity-1-py3-none-any.whl"]])
def test_folder_without_one_intact_wheel_of_comity_is_refused(tmp_path, names):
    for name in names:
        (tmp_path / name).write_bytes(b"truncated")
    with pytest.raises(CommandError, match="wheel"):
        Release.at(tmp_path)
