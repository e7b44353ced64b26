"""A backup that still works, but would not outlast the next failure, is not called healthy."""

import time
from random import Random
from types import SimpleNamespace

import pytest
from tests.deployments.life import Life
from tests.deployments.machines import BACKUP, BackupProcess, comity
from tests.deployments.small_cluster import HOSTS, URL, SmallCluster
from tests.deployments.truth import call, verdict_on
from tests.support.waiting import until

from comity.backup.errors import TargetError
from comity.node.status.problems import PROBLEM

pytestmark = pytest.mark.slow


@pytest.fixture
def life(tmp_path, monkeypatch):
    made = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    try:
        made.task("install", *made.truth.hosts, "--package", made.wheel, "--backup", made.truth.target)
        yield made
    finally:
        made.site.close()


def service_of(life):
    return life.machines[life.truth.hosts[0]].processes[BACKUP].service


def expect(life, *names):
    def problems():
        return tuple(each.name for each in verdict_on(life.truth.hosts)[1] if each.level == PROBLEM)

    until(f"the problems are {names}", lambda: problems() == names, 45, pause_s=3)


def test_overwritten_password_is_reported_and_install_repairs_it(life):
    call(life.truth.hosts, "ACL", "SETUSER", "backup", "resetpass", ">of-the-primary")
    expect(life, "backup-locked-out")
    life.task("install")
    expect(life)


def test_node_that_only_the_backup_cannot_reach_is_reported(life, monkeypatch):
    nodes = service_of(life).nodes
    connect_to, blocked = nodes.connect_to, {f"{life.truth.hosts[2]}:6379"}
    monkeypatch.setattr(nodes, "connect_to", lambda addresses: connect_to(set(addresses) - blocked))
    expect(life, "backup-misses-node")
    blocked.clear()
    expect(life)


def test_denied_deletions_are_reported_until_one_succeeds(life, monkeypatch):
    service, pauses_s = service_of(life), []

    def deny(names):
        raise TargetError("Access Denied")

    def between_passes(pause_s):
        pauses_s.append(pause_s)
        if len(pauses_s) == 3:
            expect(life, "backup-cleanup-failing")
            del service.spool.archive.target.delete
        return len(pauses_s) > 3

    monkeypatch.setattr("comity.backup.housekeeping.BUNDLE_SEGMENTS", 2)
    for number in range(4):
        call(life.truth.hosts, "SET", "key", str(number))
        time.sleep(2)
    service.spool.archive.target.delete, service._ended = deny, SimpleNamespace(wait=between_passes)
    service._keep_house()
    expect(life)
    assert pauses_s == [600, 15, 30, 600]


@pytest.mark.parametrize("is_announced_first", [False, True])
def test_backup_follows_a_node_to_its_new_address(tmp_path, monkeypatch, is_announced_first):
    cluster, services = SmallCluster(tmp_path, Random(1), monkeypatch, "default"), []
    cluster.set_up()
    monkeypatch.setattr("comity.cli.backup._serve", lambda each: services.append(BackupProcess(each)))
    comity("backup", "run", f"file://{tmp_path}/backup", "--url", URL, "--spool", tmp_path / "spool")
    (backup,), moving = services, cluster.leader() % 3 + 1
    cluster.network.each_second = backup.step

    def announce():
        update = {"action": "add", "node": moving, "peer": "127.0.0.9:6479", "redis": "127.0.0.9:6379"}
        assert cluster.network._change_members(cluster.nodes[cluster.leader()], update)[0] == 200

    def move():
        cluster.stop(moving)
        monkeypatch.setitem(HOSTS, moving, "127.0.0.9")
        cluster.start(moving)

    try:
        for step in (announce, move) if is_announced_first else (move, announce):
            time.sleep(3)
            step()
        cluster.converge()
        cluster.stop(moving % 3 + 1)
        cluster.write([0])
        written_ms = cluster.history[-1][0]
        cluster.wait_until("the backup has the write", lambda: backup.service.spool.newest_ms > written_ms)
    finally:
        backup.kill()
        cluster.close()
