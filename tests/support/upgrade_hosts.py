"""Fake hosts for the tasks of `comity deploy` that restart nodes. They may fail before any change."""

from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.formats.versions import FLOOR
from comity.ops.deploy import offline_upgrade, programs, rolling, startup, upgrade
from comity.ops.deploy.deployment import Node
from comity.ops.deploy.description import Description
from comity.ops.deploy.host import Host, HostFacts, ServiceFacts
from comity.ops.deploy.programs import Contents, Previous, Programs, Release
from comity.ops.deploy.upgrade import plan_upgrade
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import Instance
from comity.ops.node_status import NodeStatus

OLD, A, B, C = (Release(Path("wheel"), version, "0") for version in ("0.2.0", "0.3.0", "0.4.0", "0.10.0"))
FORMATS = {OLD: FLOOR - 1, A: FLOOR, B: FLOOR + 1, C: FLOOR + 2}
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
        self.cluster, self.format, self.restarts = self, FLOOR, []
        self.crashing: Release | None = None
        self.upgrade_status: dict[str, object] | None = None
        """What the nodes that can finalize say about the upgrade."""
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
        monkeypatch.setattr(
            offline_upgrade, "format_of", lambda at: self.format if self.release_of(at) else 0
        )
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

    exists, description = True, Description()

    def report(self, text) -> None: ...

    def members(self):
        return self.all_nodes

    nodes = members

    def gateways(self):
        return []

    def facts(self, where) -> HostFacts:
        return HostFacts(node=ServiceFacts(free_bytes=1 << 40, data_entries=self.data, is_active=True))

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
                "upgrade": self.upgrade_status if FORMATS[release] > self.format else None,
            }

        return [NodeStatus(each.id, each.redis, status(self.release_of(each))) for each in self.all_nodes]

    def responding(self):
        return {each.node: each for each in self.statuses() if each.status}

    def state(self):
        if 2 * len(self.responding()) <= len(self.all_nodes):
            raise CommandError("no majority", 1)
        leader = NodeStatus(LEADER, "", {"groups": {"default": {"members": {"learners": []}}}})
        return SimpleNamespace(
            leader=leader, responding=self.responding(), removal_blockers=lambda *_: iter(self.blockers)
        )

    def verify(self, *_) -> None:
        if len(self.responding()) < len(self.all_nodes):
            raise CommandError("a node is down", 1)

    wait_until_settled = wait_until_caught_up = verify

    def require_majority_without(self, nodes) -> None:
        assert not self.blockers

    def wait_for_recovery_point(self, watch) -> None: ...

    def wait(self, pending, watch=str) -> None:
        assert not pending()

    def execute(self, command, *arguments) -> None:
        if arguments == ("POSTPONE",):
            self.upgrade_status = {"left_s": 86_400}
            return
        self.format = min(FORMATS[each.node] for each in self.machines.values())
