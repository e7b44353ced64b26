"""The plans of `comity deploy upgrade` and `rollback`, on fake hosts that may fail before any change."""

import contextlib
import io
import itertools
import json

import pytest
from tests.support.upgrade_hosts import (
    LEADER,
    NODES,
    SECOND_NODES,
    A,
    B,
    C,
    World,
)

from comity.formats.versions import FLOOR, SUPPORTED
from comity.node.runtime.messages.backup import Progress
from comity.ops.deploy import programs, startup, upgrade
from comity.ops.deploy.deployment import Node
from comity.ops.deploy.host import Host
from comity.ops.deploy.programs import Release
from comity.ops.deploy.upgrade import plan_rollback, plan_upgrade
from comity.ops.errors import CommandError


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
    assert world.format == FLOOR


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
    assert world.format == FLOOR + 1
    assert not plan_upgrade(world, None, finalize=True).losses
    with pytest.raises(CommandError, match="is finalized"):
        plan_rollback(world)
    with pytest.raises(CommandError, match=f"reads only up to {FLOOR}"):
        world.upgrade(A)
    assert world.running() == {B}


@pytest.mark.parametrize("is_held", [False, True])
def test_upgrade_says_when_it_will_be_finalized_and_respects_a_hold(world, is_held):
    world.upgrade_status = {"left_s": 86_400, "is_held": is_held}
    world.run(plan := plan_upgrade(world, B, finalize=False))
    assert ("finalizes itself in 24 h" in plan.result) != is_held
    assert f"comity upgrade {'resume' if is_held else 'hold'}" in plan.result
    if is_held:
        with pytest.raises(CommandError, match="on hold"):
            plan_upgrade(world, None, finalize=True)


@pytest.mark.parametrize("plan", [plan_rollback, lambda world: plan_upgrade(world, A, finalize=False)])
def test_return_to_the_older_release_postpones_a_finalization_that_is_near(world, monkeypatch, plan):
    world.upgrade(B)
    world.upgrade_status, restart = {"left_s": 1}, world.restart

    def restart_late(host, service):
        assert world.upgrade_status["left_s"] > 3600
        restart(host, service)

    monkeypatch.setattr(world, "restart", restart_late)
    world.run(plan(world))
    assert world.running() == {A}


def test_rollback_stops_no_node_if_the_upgrade_was_finalized_after_its_plan(world):
    world.upgrade(B)
    world.upgrade_status = {"left_s": 1}
    plan = plan_rollback(world)
    world.format = FLOOR + 1
    with pytest.raises(CommandError, match="finalized meanwhile"):
        world.run(plan)
    assert world.running() == {B}


def test_finalizing_is_refused_while_the_backup_runs_the_old_release(world):
    world.upgrade(B)
    world.machines[NODES[1].host].backup = A
    with pytest.raises(CommandError, match="backup on host2"):
        plan_upgrade(world, None, finalize=True)


def test_finalizing_is_refused_while_an_old_backup_runs_on_an_unknown_host(world, monkeypatch):
    world.backup_host, world.backup_target = lambda _: None, lambda: "s3://bucket"
    progress = Progress(process="7 on far", version=A.version)  # Only upgraded nodes call it outdated.
    monkeypatch.setattr(upgrade, "backup_progress", lambda _: progress)
    with pytest.raises(CommandError, match="7 on far"):
        plan_upgrade(world, B, finalize=True)
    progress = Progress(version=B.version)
    world.upgrade(B, finalize=True)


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
    described = json.loads(output.getvalue())
    assert (described["floor"], described["format"]) == (FLOOR, SUPPORTED.newest)


@pytest.mark.parametrize("names", [[], ["redis-5-py3-none-any.whl"], ["comity-1-py3-none-any.whl"]])
def test_folder_without_one_intact_wheel_of_comity_is_refused(tmp_path, names):
    for name in names:
        (tmp_path / name).write_bytes(b"truncated")
    with pytest.raises(CommandError, match="wheel"):
        Release.at(tmp_path)
