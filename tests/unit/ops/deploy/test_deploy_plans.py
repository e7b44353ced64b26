"""The plans and refusals of `comity deploy`, for fake hosts. Making a plan must run no script on a host."""

import json
import re
import shlex
import shutil
import tomllib
import zipfile
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from comity.ops.deploy import node_settings, own_settings, programs, rebuild, services
from comity.ops.deploy.cluster import Cluster
from comity.ops.deploy.deployment import Deployment, NewHost
from comity.ops.deploy.host import Host, HostFacts, HostUnreachableError, ServiceFacts, TargetFacts
from comity.ops.deploy.install import UNFINISHED_FILE, plan_install
from comity.ops.deploy.membership import (
    allowed_nodes_after,
    join,
    next_change,
    plan_add,
    plan_remove,
    plan_replace,
)
from comity.ops.deploy.plan import Plan
from comity.ops.deploy.rebuild import plan_rebuild
from comity.ops.deploy.remote import probe
from comity.ops.deploy.renew import plan_renew
from comity.ops.deploy.uninstall import plan_uninstall
from comity.ops.errors import CommandError
from comity.ops.hosts import backup
from comity.ops.hosts.layout import NODE_SERVICE, Instance, Service
from comity.ops.hosts.nodes import (
    GENERATED_SETTINGS,
    current_hosts,
    generated_settings,
    instance_of,
    write_initial_folders,
)
from comity.ops.keyspace_status import KeyspaceStatus
from comity.ops.member_checks import machine_risk, machines_in
from comity.ops.node_status import NodeStatus
from comity.ops.rebuild.cluster_state import ClusterState
from comity.server import config, pki_dir

BLANK = HostFacts(version="1.0", memory_bytes=1 << 30, cpus=4, node=ServiceFacts(free_bytes=1 << 30))
FOURTH = NewHost.parse("root@10.0.0.4")


class World:
    """Three hosts whose nodes run, and three blank hosts. `hosts` has the facts of each place for a node,
    numbered from 1 on, or None if its host is off.
    """

    def __init__(self, path: Path, per_host: int) -> None:
        self.path, self.per_host = path, per_host
        nodes = {node: [self.address(node)] for node in range(1, 3 * per_host + 1)}
        complete = partial(write_initial_folders, per_host=per_host)
        self.pki, _ = pki_dir.create_pki_directory(path, "comity", nodes, complete=complete)
        self.hosts: dict[int, HostFacts | None] = dict.fromkeys(range(1, 6 * per_host + 1), BLANK)
        self.members = {"voters": list(nodes), "learners": [], "outgoing": []}
        self.shards: dict[str, dict] = {}
        self.down: set[int] = set()
        self.blocked: set[tuple[str, int]] = set()
        for node in nodes:
            self.run(node)

    def address(self, node: int) -> str:
        return f"10.0.0.{(node % 1000 - 1) // self.per_host + 1}"

    def run(self, node: int) -> None:
        if not (folder := self.path / f"node-{node}").exists():
            self.pki.issue_node(node, [self.address(node)])
        self.hosts[node % 1000] = BLANK
        self.change(
            node % 1000,
            installed_id=str(node),
            authority=(folder / "ca.crt").read_text(),
            certificate=(folder / "node.crt").read_text(),
            has_files=True,
            has_unit=True,
            is_active=True,
            data_entries=("wal",),
            data_id=node,
            successor_id=node * (node > 1000),
        )

    def change(self, host: int, **facts: object) -> None:
        self.hosts[host] = replace(self.hosts[host], node=replace(self.hosts[host].node, **facts))

    def facts(self, host: Host, service: Service) -> HostFacts:
        offset = [Instance(each).service for each in range(self.per_host)].index(service)
        if (
            found := self.hosts[(int(str(host).rpartition(".")[2]) - 1) * self.per_host + offset + 1]
        ) is None:
            raise HostUnreachableError(f"ssh {host.destination} failed")
        return found

    def state(self) -> ClusterState:
        nodes = [*self.members["voters"], *self.members["learners"]]
        peers = {n: f"{self.address(n)}:{instance_of(n, self.per_host).ports.peer}" for n in nodes}
        status = {
            "version": "1.0",
            "links": {"1": True},
            "addresses": {str(n): {"peer": peers[n], "redis": ""} for n in nodes},
            "groups": {"default": {"protocol": "raft", "leader": 1, "members": self.members}, **self.shards},
        }
        seen = {node: NodeStatus(node, "", status) for node in nodes if node not in self.down}
        keyspaces = [
            KeyspaceStatus(
                name, each["protocol"], "", "active", {"options": {}, "replicas": len(each["nodes"])}
            )
            for name, each in self.shards.items()
        ]
        return ClusterState(seen[1], seen, keyspaces)

    def plan(self, task, *arguments, path: Path | None = None, **options) -> Plan:
        def files() -> dict[Path, bytes]:
            return {each: each.read_bytes() for each in self.path.parent.rglob("*") if each.is_file()}

        before, deployment = files(), Deployment(path or self.path, print, 1)
        try:
            with deployment.locked():
                return task(deployment, *arguments, **options)
        finally:
            assert files() == before

    def steps(self, task, *arguments, **options) -> str:
        return "\n".join(step.text for step in self.plan(task, *arguments, **options).steps)

    def refusal(self, task, *arguments, **options) -> str:
        with pytest.raises(CommandError) as caught:
            self.plan(task, *arguments, **options)
        return str(caught.value)


@pytest.fixture
def per_host() -> int:
    return 1


two_per_host = pytest.mark.parametrize("per_host", [2])


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, per_host: int) -> World:
    monkeypatch.setattr(pki_dir, "argon2_hash", lambda _: "nopass")
    made = World(tmp_path / "secrets", per_host)

    def errors(targets: list[tuple[str, int]]) -> list[str]:
        return ["timed out" * (each in made.blocked) for each in targets]

    monkeypatch.setattr(
        Host, "facts", lambda host, _="", service=NODE_SERVICE, *__: made.facts(host, service)
    )
    monkeypatch.setattr(Host, "read", lambda *_: "")
    monkeypatch.setattr(Host, "try_target", lambda *_: TargetFacts())
    monkeypatch.setattr(Host, "listening", lambda *_: nullcontext())
    monkeypatch.setattr(Host, "connect_errors", lambda _, targets: errors(targets))
    monkeypatch.setattr(Host, "_execute", lambda *_: pytest.fail("a script ran"))
    monkeypatch.setattr(probe, "connect", errors)
    monkeypatch.setattr(Cluster, "state", lambda _: made.state())
    monkeypatch.setattr(
        Cluster, "statuses", lambda _: [NodeStatus(n, "", None) for n in made.members["voters"]]
    )
    return made


def test_install_tries_the_target_with_its_variables_while_planning(world: World, monkeypatch) -> None:
    (file := world.path.parent / "bucket.env").write_text("export AWS_REGION=moon\n")
    monkeypatch.setattr(Host, "try_target", lambda _, url, __, given: TargetFacts(error=f"{url} {given}"))
    options = {"path": world.path.parent / "new", "target": "s3://kv", "backup_options": file}
    assert "s3://kv {'AWS_REGION': 'moon'}" in world.refusal(plan_install, [FOURTH], **options)


def unfit_hosts() -> Iterator[tuple[HostFacts | None, str]]:
    yield None, "ssh root@10.0.0.4 failed"
    yield replace(BLANK, address_error="does not have the address 10.0.0.4"), "does not have the address"
    yield replace(BLANK, busy_ports=(6379,)), "port 6379 is in use"
    yield replace(BLANK, missing=("systemd",)), "lacks systemd"
    yield replace(BLANK, version=""), "--package"
    yield replace(BLANK, version="2.0"), "other hosts have 1.0"
    for facts, reason in (
        ({"free_bytes": 1 << 20}, "1 MiB free"),
        ({"authority": "theirs", "installed_id": "4", "has_files": True}, "another cluster"),
        ({"has_files": True}, "by hand"),
        ({"data_entries": ("dump.rdb",)}, "is not empty"),
        ({"data_entries": ("wal",), "data_id": 4}, "is not empty"),
    ):
        yield replace(BLANK, node=replace(BLANK.node, **facts)), reason


@pytest.mark.slow
@pytest.mark.parametrize(("facts", "reason"), list(unfit_hosts()))
def test_unfit_host_is_refused_by_every_task_that_takes_one(world: World, facts, reason: str) -> None:
    world.hosts[4] = facts
    hosts = [NewHost.parse("10.0.0.5"), FOURTH]
    assert reason in world.refusal(plan_install, hosts, path=world.path.with_name("new"))
    assert reason in world.refusal(plan_add, FOURTH)
    assert reason in world.refusal(plan_replace, 3, FOURTH)


@pytest.mark.slow
@pytest.mark.parametrize(
    "port", [("10.0.0.4", 6379), ("10.0.0.4", 6479), ("10.0.0.4", 6579), ("10.0.0.2", 6479)]
)
def test_blocked_port_is_named(world: World, port: tuple[str, int]) -> None:
    world.blocked.add(port)
    assert f"cannot reach {port[0]}:{port[1]}" in world.refusal(plan_add, FOURTH)


@pytest.mark.slow
def test_login_that_leads_to_another_node_is_refused(world: World) -> None:
    world.down.add(3)
    world.hosts[3] = world.hosts[2]
    assert "is node 2, not node 3" in world.refusal(plan_rebuild, 3)
    assert "is node 2, not node 3" in world.refusal(plan_replace, 3, FOURTH)
    assert "is node 2, not node 3" in world.refusal(plan_renew, 400)


@pytest.mark.slow
def test_install_warns_of_two_nodes_and_rejects_a_shared_host(world: World) -> None:
    new = world.path.with_name("new")
    assert "either" in world.plan(plan_install, [FOURTH, NewHost.parse("10.0.0.5")], path=new).warnings[0]
    assert "--nodes-per-host" in world.refusal(plan_install, [FOURTH, NewHost.parse("10.0.0.4")], path=new)
    assert "belongs to the cluster" in world.refusal(plan_install, [FOURTH])


@pytest.mark.slow
def test_install_starts_a_node_without_data_only_while_it_is_unfinished(world: World) -> None:
    assert "install and start" not in world.steps(plan_install, [])
    world.hosts[3] = BLANK
    assert "comity deploy rebuild 3" in world.refusal(plan_install, [])
    (world.path / UNFINISHED_FILE).touch()
    assert world.steps(plan_install, []).count("install and start node") == 1


@pytest.mark.slow
def test_unfinished_install_does_not_start_a_node_that_has_lost_its_data(world: World, monkeypatch) -> None:
    monkeypatch.setattr(Host, "install", lambda *_, **__: "")
    monkeypatch.setattr(Deployment, "lock", lambda _: None)
    world.hosts |= dict.fromkeys((1, 2, 3), BLANK)
    for step in world.plan(plan_install, []).steps[:3]:
        step.action()
    world.run(1)
    assert "comity deploy rebuild 2" in world.refusal(plan_install, [])
    world.run(2)
    world.plan(plan_install, []).steps[0].action()
    world.hosts[2] = BLANK
    assert "comity deploy rebuild 2" in world.refusal(plan_install, [])


@pytest.mark.slow
def test_install_names_the_step_that_fits_the_number_of_emptied_nodes(world: World) -> None:
    for node, step in (1, "deploy rebuild 1"), (2, "deploy restore"):
        world.change(node, data_entries=(), data_id=0, is_active=False)
        assert step in world.refusal(plan_install, [])
    world.change(3, data_entries=(), data_id=0, is_active=False)
    assert "will start empty" in world.plan(plan_install, []).losses[0]


@pytest.mark.slow
def test_install_asks_before_it_starts_an_earlier_cluster_empty(world: World) -> None:
    world.hosts |= dict.fromkeys((1, 2, 3), BLANK)
    assert not world.plan(plan_install, []).losses
    (world.path / "ssh.json").write_text("{}")
    assert "will start empty" in world.plan(plan_install, []).losses[0]


@pytest.mark.slow
def test_no_task_takes_away_the_majority_of_the_cluster_or_of_a_shard(world: World) -> None:
    for down, shard in (({2}, [1, 2, 3]), (set(), [3]), (set(), [1, 3])):
        world.down, world.shards = down, {"orders": {"protocol": "raft", "nodes": shard}}
        assert "the cluster needs node 3" in world.refusal(plan_rebuild, 3, force=True)
        assert "the cluster needs node 3" in world.refusal(plan_replace, 3, FOURTH)


@pytest.mark.slow
def test_writes_that_only_a_lost_node_may_hold_need_agreement(world: World) -> None:
    world.shards = {"carts": {"protocol": "gossip", "nodes": [1, 2, 3]}}
    assert not world.plan(plan_replace, 3, FOURTH).losses
    world.down.add(3)
    for plan in (world.plan(plan_rebuild, 3), world.plan(plan_replace, 3, FOURTH)):
        assert "'carts'" in plan.losses[0]
        with pytest.raises(CommandError, match="nothing was changed"):
            plan.run(print, lambda: False, pytest.fail)


@pytest.mark.slow
def test_rebuild_continues_where_it_was_interrupted(world: World) -> None:
    assert "pass --force" in world.refusal(plan_rebuild, 3)
    world.down = {3, 1003}
    assert "add node 1003" in world.steps(plan_rebuild, 3)
    world.members["learners"] = [1003]  # Its join token has not reached the host.
    assert "add node 2003" in world.steps(plan_rebuild, 3)
    world.run(1003)
    assert world.steps(plan_rebuild, 3).startswith("start node 1003")
    world.down, world.members["learners"], world.members["voters"] = set(), [], [1, 2, 1003]
    assert "add node" not in world.steps(plan_rebuild, 3, force=True)
    world.pki.revoke("node 3")
    assert "add node" not in world.steps(plan_rebuild, 3)
    assert "add node 2003" in world.steps(plan_rebuild, 3, force=True)


@pytest.mark.slow
def test_replace_continues_where_it_was_interrupted(world: World) -> None:
    assert "add node 4 " in world.steps(plan_replace, 3, FOURTH)
    assert "comity deploy rebuild 3" in world.refusal(plan_replace, 3, NewHost.parse("10.0.0.3"))
    assert "a member already" in world.refusal(plan_replace, 3, NewHost.parse("10.0.0.2"))
    world.run(4)
    world.members["learners"] = [4]
    assert world.steps(plan_replace, 3, FOURTH).startswith("let node 4 vote in place of node 3")
    world.members |= {"voters": [1, 2, 4], "learners": []}
    assert world.steps(plan_replace, 3, FOURTH).startswith(
        "wait until the replicas of node 3 have moved\nstop"
    )
    assert "not a member" in world.refusal(plan_replace, 3, NewHost.parse("10.0.0.5"))


@pytest.mark.slow
def test_host_of_a_removed_node_is_reused_under_a_new_id(world: World) -> None:
    world.members["voters"] = [1, 2]
    steps = world.steps(plan_add, NewHost.parse("10.0.0.3"))
    assert steps.startswith("move aside the files of node 3 on 10.0.0.3, which was removed\nadd node 4 ")


@pytest.mark.slow
def test_host_that_is_off_holds_up_neither_a_replacement_nor_a_renewal(world: World) -> None:
    world.down, world.hosts[3] = {3}, None
    assert "stays off" in world.plan(plan_replace, 3, FOURTH).warnings[0]
    assert "comity deploy replace 3" in world.refusal(plan_rebuild, 3)
    for plan in (world.plan(plan_renew, 400), world.plan(plan_uninstall)):
        assert sum("10.0.0." in step.text for step in plan.steps) == 2
        with pytest.raises(CommandError, match=r"node 3 on 10\.0\.0\.3 was left out"):
            plan.steps[-1].action()


@pytest.mark.slow
def test_renew_delivers_only_what_a_host_lacks(world: World) -> None:
    assert "deliver" not in world.steps(plan_renew, 30)
    world.pki.issue_node(2, ["10.0.0.2"])
    assert world.steps(plan_renew, 30).count("deliver") == 1
    world.pki.issue_user("shop")
    world.pki.revoke("user shop")
    assert world.steps(plan_renew, 30).count("deliver") == 3


@pytest.mark.slow
@pytest.mark.parametrize("evidence", ["responds", "settings", "revocation"])
def test_outdated_copy_of_the_directory_is_refused(world: World, monkeypatch, evidence: str) -> None:
    old = shutil.copytree(world.path, world.path.with_name("old"))
    world.run(4)
    if evidence == "responds":
        monkeypatch.setattr(Cluster, "statuses", lambda _: [NodeStatus(n, "", {"ready": 1}) for n in (1, 4)])
    elif evidence == "settings":
        world.change(1, settings='members = "1=10.0.0.1:6479,4=10.0.0.4:6479/10.0.0.4:6379"')
    else:
        world.pki.revoke("node 4")
        world.change(1, revocations=(world.path / "revoked.crl").read_text())
    for task in ((plan_renew, 30), (plan_uninstall,), (plan_add, NewHost.parse("10.0.0.5"))):
        assert "newest copy" in world.refusal(*task, path=old)
        world.plan(*task)


@pytest.mark.slow
def test_backup_is_removed_from_a_host_of_its_own_when_it_moves(world: World) -> None:
    found = ServiceFacts(installed_id="backup", authority=(world.path / "ca.crt").read_text())
    world.hosts[5] = replace(BLANK, backup=found)
    (world.path / "ssh.json").write_text('{"backup": "root@10.0.0.5"}')
    for chosen, removals in (("admin@10.0.0.5", 0), ("root@10.0.0.1", 1)):
        deployment, plan = Deployment(world.path, print, 1, backup_host=chosen), Plan("")
        services.remove_other_backups(plan, deployment, Host(chosen), deployment.nodes())
        assert sum("10.0.0.5" in step.text for step in plan.steps) == removals


@pytest.mark.slow
def test_interrupted_move_of_the_backup_remembers_its_former_host(world: World, monkeypatch) -> None:
    def begin(chosen: str = "", ssh_user: str = "") -> Plan:
        deployment, plan = Deployment(world.path, print, 1, ssh_user, chosen), Plan("")
        services.remove_other_backups(plan, deployment, Host(deployment.logins.backup), deployment.nodes())
        deployment.save_logins()
        return plan

    found = ServiceFacts(installed_id="backup", authority=(world.path / "ca.crt").read_text())
    world.hosts[5] = replace(BLANK, backup=found)
    (world.path / "ssh.json").write_text('{"backup": "root@10.0.0.5"}')
    for chosen in ("root@10.0.0.1", "root@10.0.0.1", "", "root@10.0.0.6"):
        assert ["10.0.0.5" in step.text for step in begin(chosen).steps] == [True]
    assert "backup on 10.0.0.5" in world.steps(plan_uninstall)
    removed = []
    monkeypatch.setattr(Host, "run", lambda host, *_: removed.append(host.destination) or "")
    begin(ssh_user="operator").steps[0].action()
    assert set(removed) == {"operator@10.0.0.5"}
    assert "10.0.0.5" not in (world.path / "ssh.json").read_text()
    world.hosts[6] = None
    assert "10.0.0.6" in begin("root@10.0.0.1").warnings[0]


@pytest.mark.slow
def test_install_takes_only_the_wheel_that_a_complete_cluster_has(world: World, monkeypatch) -> None:
    wheel = world.path.with_name("comity-1.0-py3-none-any.whl")
    zipfile.ZipFile(wheel, "w").close()
    same, by_hand = programs.Release.at(wheel).program, "/opt/comity/bin/comity"
    other = f"{programs.RELEASES_DIRECTORY}/1.0-another/bin/comity"
    selected: list[str] = []
    monkeypatch.setattr(
        programs, "survey", lambda host, *_: programs.Programs(selected=selected[int(str(host)[-1]) - 1])
    )
    for selected[:] in ([other] * 3, [by_hand] * 3, [same, same, other]):
        assert "comity deploy upgrade" in world.refusal(plan_install, [], package=wheel)
    for selected[:] in ([same] * 3, [by_hand, by_hand, same]):
        assert "put comity" not in world.steps(plan_install, [], package=wheel)
    world.hosts[1] = replace(world.hosts[1], version="0.9")
    assert "comity deploy upgrade" in world.refusal(plan_install, [], package=wheel)
    assert "does not exist" in world.refusal(plan_install, [], package=wheel.with_name("missing"))


@pytest.mark.slow
def test_removed_node_keeps_running_while_a_shard_needs_it(world: World) -> None:
    world.members["voters"], world.shards = [1, 2], {"orders": {"protocol": "raft", "nodes": [3]}}
    assert "the cluster needs node 3" in world.refusal(plan_add, NewHost.parse("10.0.0.3"))


@pytest.mark.slow
def test_uninstall_stops_nothing_if_it_cannot_stop_a_running_server(world: World, monkeypatch) -> None:
    monkeypatch.setattr(Cluster, "statuses", lambda _: list(world.state().responding.values()))
    world.change(3, installed_id="")
    assert "stop it first" in world.refusal(plan_uninstall)
    world.hosts[3] = None
    assert "ssh" in world.refusal(plan_uninstall)


@pytest.mark.slow
def test_uninstall_asks_and_leaves_another_cluster_alone(world: World) -> None:
    world.change(2, authority="theirs")
    plan = world.plan(plan_uninstall)
    assert plan.losses
    assert [step.text[:11] for step in plan.steps[:-1]] == ["stop node 1", "stop node 3"]


@pytest.mark.slow
def test_learner_takes_the_vote_of_a_node_in_one_change(world: World) -> None:
    world.members["learners"], world.down = [4], {4}
    assert next_change(world.state(), [4], [3]) == "node 4 has not connected to the leader"
    world.down = {2}
    assert "too few remain" in next_change(world.state(), [4], [3])
    world.down = {3}
    assert next_change(world.state(), [4], [3]) == {"action": "replace", "voters": [1, 2, 4]}
    assert next_change(world.state(), [4]) == {"action": "promote", "node": 4}


@pytest.mark.slow
def test_node_that_was_cut_off_holds_up_no_wait(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = [NodeStatus(node, "", {"ready": node != 3, "groups": {}}) for node in (1, 2, 3)]
    monkeypatch.setattr(Cluster, "_query_members", lambda _: seen)
    cluster = Deployment(world.path, print, 1).cluster
    assert "node 3 is not ready" in cluster.unsettled()
    assert not cluster.unsettled(down=[3])


@pytest.mark.slow
def test_leader_is_asked_before_a_node_that_may_be_removed(world: World, monkeypatch) -> None:
    state = ClusterState(NodeStatus(2, "10.0.0.2:6379", {}), {}, [])
    monkeypatch.setattr("comity.ops.deploy.cluster.query_cluster_state", lambda _: state)
    cluster = Deployment(world.path, print, 1).cluster
    cluster.current_state()
    assert cluster.url.startswith("rediss://10.0.0.2:6379,10.0.0.1:6379,10.0.0.3:6379?")


@pytest.mark.slow
def test_second_task_is_refused_while_the_first_runs(world: World) -> None:
    with Deployment(world.path, print, 1).locked():
        assert "another comity deploy" in world.refusal(plan_renew, 30)
    world.plan(plan_renew, 30)


@pytest.mark.slow
@pytest.mark.parametrize("members", ['"old"', "'old'", '"""\\\n1=a,\\\n2=b"""'])
def test_members_are_edited_and_nothing_else(world: World, members: str) -> None:
    nodes = [Deployment(world.path, print, 1).node_at(node, f"h{node % 1000}") for node in (1002, 3, 1003)]
    text = f'node = 2\n# members = "x"\nmembers = {members} # why\nlabels = "zone=a"\n'
    edited = node_settings.with_members(text, nodes[0], nodes)
    assert edited == text.replace(members, '"2=h2:6479/h2:6379,1003=h3:6479/h3:6379"')
    assert list(own_settings.record(world.pki, text, {})) == ["labels"]
    assert node_settings.with_members("node = [", nodes[0], nodes) is None
    assert tuple(tomllib.loads((world.path / "node-1/comity.toml").read_text())) == GENERATED_SETTINGS


@pytest.mark.parametrize(
    "text", ["", "root@", "@h", "-oProxyCommand=x", "-l@h", "a b", "h,", "*.x", "0.0.0.0"]
)
def test_invalid_host_is_rejected(text: str) -> None:
    with pytest.raises(CommandError, match="must be"):
        NewHost.parse(text)


@pytest.mark.slow
def test_text_stays_text_and_secrets_stay_out_of_the_arguments(world: World, monkeypatch) -> None:
    text, calls = "/var/a b'\"$(exit)`exit`%n\\", []
    monkeypatch.setattr(Host, "_execute", lambda _, *call: calls.append(call))
    Host("h").run("true", text, secrets={"URL": "hidden"})
    ((command, stdin),) = calls
    script = re.sub(r"\\0(\d{3})", lambda found: chr(int(found[1], 8)), shlex.split(command[-1])[-1])
    assert text in shlex.split(script.encode("latin-1").decode())
    assert stdin == b"hidden\n"
    assert "hidden" not in json.dumps(command)
    backup.write_backup_folder(world.pki, text)
    assert backup.target_of(world.path) == text


# -- several nodes on each host: 1 and 2 are on 10.0.0.1, 3 and 4 on 10.0.0.2, and 5 and 6 on 10.0.0.3

NEW_HOSTS = [NewHost.parse(f"10.0.0.{host}") for host in (4, 5, 6)]
SPREAD = {"a": {"protocol": "raft", "nodes": [1, 3, 5]}, "b": {"protocol": "raft", "nodes": [2, 4, 6]}}


@pytest.mark.slow
@two_per_host
def test_nodes_of_a_host_share_only_their_label(world: World) -> None:
    first, second = (config.load(str(world.path / f"node-{n}/comity.toml"), {}, {}) for n in (3, 4))
    assert (first.redis, first.data, first.cluster_port) == ("10.0.0.2:6379", "/var/lib/comity", 6679)
    for name in ("redis", "peer", "admin", "cluster_port", "data", "secrets", "encryption_key"):
        assert getattr(first, name) != getattr(second, name)
    assert first.labels == second.labels == "machine=10.0.0.2"
    assert [each.peer for each in first.membership()][2:4] == [first.peer, second.peer]
    units = [
        (world.path / name).read_text() for name in ("node-3/comity.service", "node-4/comity-6380.service")
    ]
    assert sorted(set(units[1].splitlines()) - set(units[0].splitlines())) == [
        "EnvironmentFile=-/run/comity-6380-join.env",
        f"ExecStart=/opt/comity/bin/comity serve --config /etc/comity-6380.toml --data {second.data}",
        "StateDirectory=comity-6380",
        "User=comity-6380",
    ]
    backup.write_backup_folder(world.pki, "/srv/backup")
    assert "10.0.0.2:6379,10.0.0.2:6380" in (world.path / "backup/backup.env").read_text()

    nodes, text = Deployment(world.path, print, 1).nodes(), (world.path / "node-4/comity.toml").read_text()
    assert node_settings.with_members(text, nodes[3], nodes) == text
    generated = generated_settings(nodes[3].address, nodes[3].instance)
    assert not own_settings.record(world.pki, text, generated)
    assert list(own_settings.record(world.pki, text.replace("machine=", "zone=a,machine="), generated)) == [
        "labels"
    ]


@pytest.mark.slow
@two_per_host
def test_install_shards_only_a_new_cluster_and_refuses_what_cannot_work(world: World) -> None:
    new = {"path": world.path.with_name("new"), "per_host": 2}
    plan = world.plan(plan_install, NEW_HOSTS, **new)
    steps = "\n".join(step.text for step in plan.steps)
    assert (
        "start node 6 on 10.0.0.6\ngive database 0 a shard for each node, with replicas on 3 hosts" in steps
    )
    assert "10.0.0.4:6679, 10.0.0.5:6679, 10.0.0.6:6679" in plan.result
    assert "at least three hosts" in world.refusal(plan_install, NEW_HOSTS[:2], **new)
    assert "cannot change" in world.refusal(plan_install, [], per_host=3)
    assert "a shard" not in world.steps(plan_install, [])
    (world.path / UNFINISHED_FILE).touch()
    assert "a shard" in world.steps(plan_install, [])

    world.hosts[7] = replace(BLANK, cpus=1)
    assert "fewer cores" in world.plan(plan_install, NEW_HOSTS, **new).warnings[0]
    for facts, reason in (({"memory_bytes": 1000 << 20}, "512 MiB each"), ({"busy_ports": (6680,)}, "6680")):
        world.hosts[8] = replace(BLANK, **facts)
        assert reason in world.refusal(plan_install, NEW_HOSTS, **new)
        assert reason in world.refusal(plan_add, FOURTH)
    world.hosts[8], world.blocked = BLANK, {("10.0.0.5", 6480)}
    assert "cannot reach 10.0.0.5:6480" in world.refusal(plan_install, NEW_HOSTS, **new)


@pytest.mark.slow
@two_per_host
def test_add_gives_a_host_the_nodes_that_it_lacks(world: World) -> None:
    assert "add node 8 on 10.0.0.4 as a learner, and start it\nlet nodes 7, 8" in world.steps(
        plan_add, FOURTH
    )
    world.run(7)
    world.members["learners"] = [7]
    assert world.steps(plan_add, FOURTH).startswith("add node 8 ")
    world.members |= {"voters": [1, 2, 3, 4, 6], "learners": []}
    steps = world.steps(plan_add, NewHost.parse("10.0.0.3")).splitlines()
    assert [step[:31] for step in steps[:3]] == [
        "move aside the files of node 5 ",
        "add node 9 on 10.0.0.3 as a lea",
        "let node 9 vote once it has cau",
    ]


@pytest.mark.slow
@two_per_host
def test_joining_node_revokes_only_its_predecessor(world: World, monkeypatch) -> None:
    monkeypatch.setattr(Host, "read", lambda *_: "")
    for kind, name in (
        (Host, "install"),
        (Cluster, "open_admin_ports"),
        (Cluster, "execute"),
        (Cluster, "wait"),
    ):
        monkeypatch.setattr(kind, name, lambda *_, **__: "")
    deployment = Deployment(world.path, print, 1)
    join(deployment, deployment.node_at(7, "10.0.0.3"), ["10.0.0.3"])
    assert [each.name for each in deployment.pki.issued if each.revoked] == ["5"]
    assert sorted(current_hosts(deployment.pki)) == [1, 2, 3, 4, 6, 7]


@pytest.mark.slow
@two_per_host
def test_replace_takes_a_whole_host_and_only_while_the_others_suffice(world: World) -> None:
    world.shards = SPREAD
    steps = world.steps(plan_replace, 6, FOURTH)
    assert "let nodes 7, 8 vote in place of nodes 5, 6" in steps
    assert [step[:23] for step in steps.splitlines() if step.startswith("stop")] == [
        "stop node 5 on 10.0.0.3",
        "stop node 6 on 10.0.0.3",
    ]
    world.down = {3}  # It shares no shard with node 6.
    assert "the cluster needs node 5, 6" in world.refusal(plan_replace, 6, FOURTH)
    world.down, world.members["learners"] = {5, 6}, [7, 8]
    assert next_change(world.state(), [7, 8], [5, 6]) == {"action": "replace", "voters": [1, 2, 3, 4, 7, 8]}

    world.run(7)
    world.run(8)
    world.members |= {"voters": [1, 2, 3, 4, 7, 8], "learners": []}
    world.change(5, installed_id="")
    assert world.steps(plan_replace, 5, FOURTH).startswith(
        "wait until the replicas of nodes 5, 6 have moved\nstop node 6 "
    )
    state, nodes = world.state(), [Deployment(world.path, print, 1).node_at(n, "h") for n in (5, 6, 7, 8)]
    for each, homes in zip(state.keyspaces, ([1, 6], [1, 5, 6]), strict=True):
        each.info["homes"] = homes
    assert allowed_nodes_after(state, nodes[:2], nodes[2:]) == {"a": {1, 8}, "b": {1, 7, 8}}


@pytest.mark.slow
@two_per_host
def test_rebuild_stops_only_its_node_and_names_a_neighbour_that_is_down(world: World) -> None:
    world.shards = SPREAD
    steps = world.steps(plan_rebuild, 4, force=True)
    assert steps.startswith("stop node 4 on 10.0.0.2\nadd node 1004 in its place")
    assert "/var/lib/comity-6380/" in steps
    world.down = {5, 6}
    assert "the cluster needs node 4" in world.refusal(plan_rebuild, 4, force=True)
    world.hosts |= {5: BLANK, 6: BLANK}
    assert "comity deploy rebuild 6" in world.plan(plan_rebuild, 5).warnings[0]


@pytest.mark.slow
@two_per_host
def test_rebuilt_node_votes_only_once_its_machine_is_known(world: World, monkeypatch) -> None:
    monkeypatch.setattr(Cluster, "open_admin_ports", lambda _: None)
    monkeypatch.setattr(Cluster, "execute", lambda *_: '{"nodes": [{"node": 1004, "labels": {}}]}')
    monkeypatch.setattr(rebuild, "advance_rebuild", lambda *_: "")
    monkeypatch.setattr(Cluster, "wait", lambda _, pending, watch: reasons.append(pending()))
    reasons: list[str] = []
    steps = world.plan(plan_rebuild, 4, force=True).steps
    next(step for step in steps if "votes" in step.text).action()
    assert reasons == ["node 1004 has not reported its label `machine`", ""]


@pytest.mark.parametrize("directory", ["/var/lib/comity", "/var/lib/comity-6380", "/var/lib/comity-6410"])
def test_backup_may_not_be_in_the_data_of_any_node(directory: str) -> None:
    with pytest.raises(ValueError, match="cannot use"):
        backup.archive_directory(f"{directory}/backup")
    assert backup.archive_directory("/var/lib/comity-backup/archive")


@pytest.mark.slow
@two_per_host
def test_renew_and_uninstall_reach_every_node_and_the_backup_once(world: World) -> None:
    found = ServiceFacts(installed_id="backup", authority=(world.path / "ca.crt").read_text())
    world.hosts |= {place: replace(world.hosts[place], backup=found) for place in (1, 2)}
    assert world.steps(plan_renew, 400).count("deliver") == 6
    steps = world.steps(plan_uninstall)
    assert (steps.count("stop node"), steps.count("the backup on")) == (6, 1)


@pytest.mark.parametrize(("hosts", "per_host"), [(3, 2), (3, 4), (4, 2), (5, 3)])
def test_removal_warns_once_a_machine_has_half_of_the_voters(hosts: int, per_host: int) -> None:
    voters = range(1, hosts * per_host + 1)
    report = [{"node": node, "labels": {"machine": str((node - 1) // per_host)}} for node in voters]
    machines = machines_in(json.dumps({"nodes": report}))
    assert not machine_risk(voters, machines)
    assert not machine_risk(voters[:-1], machines)
    assert f"machine 0 has {per_host} of" in machine_risk(voters[: 2 * per_host], machines)
    assert not machine_risk([1, 2], {})


# -- remove


@two_per_host
@pytest.mark.slow
def test_all_nodes_of_a_host_leave_and_stop_only_after_their_replicas_have_moved(world):
    plan = world.plan(plan_remove, 5)
    assert [each.text.split()[0] for each in plan.steps[:5]] == ["remove", "wait", "stop", "stop", "revoke"]
    assert "nodes 5, 6" in plan.losses[0]
    assert "two hosts" in plan.warnings[0]


@pytest.mark.slow
def test_node_of_a_lost_host_can_leave_but_not_one_that_the_majority_needs(world):
    world.hosts[3] = None
    world.down.add(3)
    assert "needs node 2" in world.refusal(plan_remove, 2)
    assert "there is no node 9" in world.refusal(plan_remove, 9)
    assert "stays off" in world.plan(plan_remove, 3).warnings[0]
    world.members["voters"].remove(3)
    steps = world.steps(plan_remove, 3)
    assert "from the members" not in steps
    assert "revoke the certificate of node 3" in steps
