"""The etcd fronts through a deployment's life. `Life.check` compares them with the truth after each step."""

import random

import pytest
from tests.deployments.life import STEPS, Life
from tests.deployments.machines import FRONT
from tests.deployments.truth import call

from comity.ops.hosts.layout import FRONT_SERVICE

pytestmark = pytest.mark.slow


@pytest.fixture
def life(tmp_path, monkeypatch):
    made = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    yield made
    made.site.close()


def test_fronts_follow_the_servers_through_interrupted_tasks(tmp_path, monkeypatch):
    steps = ["turn_on_etcd", "replace", "renew", "upgrade", "rebuild", "lose_all_hosts", "turn_off_etcd"]
    Life(tmp_path, 1, monkeypatch).run(steps)


def test_busy_port_is_refused_and_rollback_repairs_and_uninstall_reach_the_fronts(life):
    truth = life.truth
    first = life.machines[truth.hosts[0]]
    install = "install", *truth.hosts, "--package", life.wheel, "--backup", truth.target
    first.busy_ports.add(2379)
    refused = life.deploy(life.secrets, *install, "--etcd")
    assert "port 2379 is in use" in refused.stderr
    assert not life.secrets.exists()
    assert "the nodes use port" in life.deploy(life.secrets, *install, "--etcd-port", 6479).stderr

    life.task(*install)
    life.task("upgrade", life._new_wheel())
    truth.etcd_port = 12379
    life.task("install", "--etcd-port", truth.etcd_port)
    life.task("rollback")  # That program has never had the extra.
    life.check()

    call(truth.hosts, "ACL", "DELUSER", "etcd-front")
    first.stop(FRONT)
    life.task("start")
    life.check()

    life.stop_and_start_as_a_standby()
    life.task("uninstall")
    for machine in life.machines.values():
        assert not machine.is_active(FRONT)
        assert not machine.path(FRONT_SERVICE.secrets).exists()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10))
def test_fronts_follow_the_servers_through_random_steps(seed, tmp_path, monkeypatch):
    Life(tmp_path, seed, monkeypatch).run(["turn_on_etcd", *random.Random(seed).choices(STEPS, k=8)])
