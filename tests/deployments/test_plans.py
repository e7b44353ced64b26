"""Restores and restarts beside gateways, and what a task finds out before it stops anything."""

import re
import shutil
import time
from copy import deepcopy

import pytest
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import NODE, comity
from tests.deployments.truth import call, check_keys, url_of

from comity.ops.deploy.restore import task as restore
from comity.ops.hosts.layout import NODE_SERVICE

pytestmark = pytest.mark.slow
SERVERS, WORKERS = ADDRESSES[:3], ADDRESSES[3:6]


@pytest.fixture
def life(tmp_path, monkeypatch):
    made = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    try:
        made.task("install", *SERVERS, "--package", made.wheel, "--backup", made.truth.target)
        call(SERVERS, "SET", "key-1", "value")
        time.sleep(3)
        yield made
    finally:
        made.site.close()


def add_learner(life, address):
    """Add a gateway as earlier releases did. Nothing records its role."""
    node, machine, server = ADDRESSES.index(address) + 1, life.machines[address], life.machines[SERVERS[0]]
    assert not comity("certs", "issue", f"{node}={address}", "--secrets", life.secrets).returncode
    added = comity("member", "add", node, f"{address}:6479", f"{address}:6379", "--url", url_of(SERVERS))
    token = re.search(r"--join-token (\w+)", added.stdout + added.stderr)[1]
    machine.releases, machine.selected = set(server.releases), server.selected
    machine.install(life.secrets / f"node-{node}", join_token=token)
    time.sleep(3)
    return machine


def switch_off(life, address):
    life.machines[address].power_off()
    life.network.hidden.add(address)


def refusal(life, *words):
    """Return the error of a task that stops nothing, and whose dry run has the same."""
    running = list(life.network.nodes.values())
    dry, real = (life.deploy(life.secrets, *words, *options) for options in (["--dry-run"], []))
    assert (dry.returncode, dry.stderr) == (real.returncode, real.stderr)
    assert real.returncode
    assert all(each.is_alive for each in running)
    return real.stderr


@pytest.mark.parametrize("are_servers_lost", [False, True])
def test_restore_neither_promotes_nor_waits_for_gateways(life, are_servers_lost):
    installed, by_hand, _ = (add_learner(life, each) for each in WORKERS)
    for path in (NODE_SERVICE.unit, f"{NODE_SERVICE.secrets}/installed-id"):
        by_hand.path(path).unlink()
    switch_off(life, WORKERS[2])
    for address in SERVERS if are_servers_lost else ():
        life.machines[address].wipe()
    time.sleep(3)
    done = life.deploy(life.secrets, "restore", "--package", life.wheel)
    assert not done.returncode
    assert sorted(life.machines[SERVERS[0]].processes[NODE].host.default.core.members.voters) == [1, 2, 3]
    check_keys(SERVERS, {"key-1"})
    assert (installed.is_active(NODE), by_hand.is_active(NODE)) == (False, True)
    assert all(re.search(rf"add --gateway \S*{each}", done.stdout) for each in WORKERS)


def test_restore_makes_a_named_gateway_a_server_with_a_warning(life):
    assert not life.deploy(life.secrets, "add", "--gateway", WORKERS[0], "--package", life.wheel).returncode
    done = life.deploy(life.secrets, "restore", *SERVERS[:2], WORKERS[0])
    assert not done.returncode, done.stderr
    assert f"gateway 4 on {WORKERS[0]} becomes a server" in done.stdout
    assert "add --gateway" not in done.stdout
    process = life.machines[WORKERS[0]].processes[NODE]
    assert sorted(process.host.default.core.members.voters) == [1, 2, 4]
    assert not process.settings.gateway
    check_keys(WORKERS[:1], {"key-1"})


def test_task_and_its_dry_run_refuse_before_anything_stops(life):
    gateway, last = add_learner(life, WORKERS[0]), life.machines[SERVERS[2]]
    gateway.power_off()
    time.sleep(3)
    assert "4" in refusal(life, "upgrade", life._new_wheel(), "--finalize")

    settings = last.read(NODE_SERVICE.settings)
    last.write(NODE_SERVICE.settings, f"lables = 'a=b'\n{settings}".encode())
    for words in (["restore"], ["restore", "--package", life.wheel], ["restart"], ["rebuild", 3, "--force"]):
        assert "lables" in refusal(life, *words)
    last.write(NODE_SERVICE.settings, settings.encode())

    last.path(NODE_SERVICE.unit).unlink()  # Its node now runs as if it had been started by hand.
    for words in (
        ["restore"],
        ["restore", *SERVERS[:2]],
        ["restart"],
        ["uninstall"],
        ["rebuild", 3, "--force"],
    ):
        assert "stop it first" in refusal(life, *words)


def test_restart_with_a_node_down_announces_an_outage_instead_of_stopping_halfway(life):
    call(SERVERS, "KEYSPACE", "CREATE", "single", "REPLICATION", "raft", "REPLICAS", "1", "NODES", "2")
    time.sleep(3)
    life.machines[SERVERS[2]].stop(NODE)
    time.sleep(3)
    done = life.deploy(life.secrets, "restart")
    assert re.findall(r"unavailable while node (\d)", done.stdout) == ["2"]
    assert not done.returncode


def test_node_keeps_good_settings_although_the_others_are_down(life):
    for address in SERVERS[1:]:
        switch_off(life, address)
    time.sleep(3)
    life.task("configure", "stop_timeout_s=12", "--on", 1)
    assert life.machines[SERVERS[0]].processes[NODE].settings.stop_timeout_s == 12


def test_planning_a_restore_leaves_the_deployment_as_it_is(life, monkeypatch):
    states, plan_restore = [], restore.plan_restore

    def note(deployment):
        states.append(
            deepcopy(
                (deployment.description, deployment.logins, deployment.pki.issued, deployment.former_members)
            )
        )

    def watched(deployment, *arguments, **options):
        note(deployment)
        plan = plan_restore(deployment, *arguments, **options)
        note(deployment)
        return plan

    outdated = shutil.copytree(life.secrets, life.root / "outdated")
    life.task("add", WORKERS[0], "--package", life.wheel)
    for machine in life.machines.values():
        machine.wipe()
    monkeypatch.setattr(restore, "plan_restore", watched)
    for hosts, text in (([], f"let node 4 on {WORKERS[0]}"), (WORKERS[1:], f"start node 5 on {WORKERS[1]}")):
        assert text in life.deploy(outdated, "restore", *hosts, "--package", life.wheel, "--dry-run").stdout
        assert states[-2] == states[-1]


def test_stop_says_before_it_asks_that_the_backups_host_is_off(life):
    def is_warned():
        done = life.deploy(life.secrets, "stop", "--dry-run")
        return "if the backup is down, pass --skip-backup" in done.stdout + done.stderr

    assert not is_warned()
    life.site.switched_off.add(SERVERS[0])
    life.machines[SERVERS[0]].power_off()
    time.sleep(3)
    assert is_warned()
