"""Every task of `comity deploy` beside one bad host: it works, or names that host and a step that helps."""

import time
from contextlib import contextmanager

import pytest
import typer
from tests.deployments.bad_hosts import CUT_OFF, EMPTY, HUNG, OFF, REFUSED, REINSTALLED, STATES, BadHost
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import BACKUP, NODE
from tests.deployments.truth import call, check_keys, running_backups

from comity.cli.deploy_nodes import app
from comity.ops.deploy.cluster import Cluster

pytestmark = pytest.mark.slow
SERVERS, SPARE = ADDRESSES[:3], ADDRESSES[3]
TASKS = (
    "install",
    "install --backup-host {other}",
    "renew",
    "restart",
    "configure stop_timeout_s=12",
    "upgrade {new_wheel}",
    "upgrade --finalize",
    "rollback",
    "undo",
    "add --gateway {spare} --package {wheel}",
    "add {spare} --package {wheel}",
    "rebuild {other_node} --force",
    "remove {other_node}",
    "replace {other_node} {spare} --package {wheel}",
    "restore --again",
    "rebuild {node} --force --package {wheel}",
    "replace {node} {spare} --package {wheel}",
    "remove {node}",
    "uninstall",
)
"""With those of the first test, these are all tasks."""


def cells(*in_every_run):
    """Each state of each host. The first host has the backup."""
    return [
        pytest.param(state, address, marks=() if (state, address) in in_every_run else pytest.mark.soak)
        for state in STATES
        for address in SERVERS
    ]


@contextmanager
def cluster_with(state, address, root):
    root.mkdir(exist_ok=True)
    with pytest.MonkeyPatch.context() as monkeypatch:
        life = Life(root, 1, monkeypatch, interrupted_share=0, outdated_share=0)
        try:
            life.task("install", *SERVERS, "--package", life.wheel, "--backup", life.truth.target)
            call(SERVERS, "KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip")
            for words in (("SET", "key-1", "value"), ("FLUSHDB",), ("SET", "key-1", "value")):
                call(SERVERS, *words)
                time.sleep(2)
            yield life, BadHost(life, address, state)
        finally:
            life.site.close()


def test_table_has_every_task():
    tested = {"stop", "start", *(each.split()[0] for each in TASKS)}
    assert tested == set(typer.main.get_command(app).commands)


@pytest.mark.ci_cases("off-192.0.2.2", "hung-192.0.2.3", "refused-192.0.2.2", "reinstalled-192.0.2.1")
@pytest.mark.parametrize(
    ("state", "address"), cells(*((state, SERVERS[number % 3]) for number, state in enumerate(STATES, 1)))
)
def test_practice_start_and_stop_finish_what_they_can(state, address, tmp_path):
    with cluster_with(state, address, tmp_path) as (life, bad):
        has_backup = address != SERVERS[0] or state not in (OFF, REINSTALLED)

        def run(*words, exit_code):
            done = life.deploy(life.secrets, *words)
            assert done.returncode == exit_code, done.stderr
            bad.check_advice(done)
            return done.stdout + done.stderr

        def start():
            output = run("start", exit_code=1)
            assert running_backups(life.machines) == [life.truth.target] * has_backup
            assert has_backup or "the backup is left out" in output
            check_keys(bad.others, {"key-1"})

        assert "can be restored" in run("restore", "--practice", exit_code=0)
        life.machines[SERVERS[0]].stop(BACKUP)
        start()
        if not has_backup:
            assert "pass --skip-backup" in run("stop", exit_code=1)
        run("stop", *(() if has_backup else ("--skip-backup",)), exit_code=0)
        assert not any(each.is_active(name) for each in life.machines.values() for name in (NODE, BACKUP))
        if state != HUNG:  # That ends with the process.
            start()
            bad.follow_advice()
        life.task("start")
        assert running_backups(life.machines) == [life.truth.target]
        check_keys([address], {"key-1"})


@pytest.mark.parametrize(("state", "address"), cells((OFF, SERVERS[0])))
def test_task_works_or_names_the_bad_host_and_a_step_that_helps(state, address, tmp_path):
    remaining, failures = list(TASKS), []
    while remaining:
        with cluster_with(state, address, tmp_path / str(len(remaining))) as (life, bad):
            other = bad.others[-1]
            names = {"node": bad.node, "other": other, "other_node": SERVERS.index(other) + 1}
            names |= {"spare": SPARE, "wheel": life.wheel, "new_wheel": life._new_wheel()}
            nodes = dict(life.network.nodes)
            while remaining and nodes == life.network.nodes:  # A task that changes the nodes uses them up.
                done = life.deploy(life.secrets, *remaining.pop(0).format(**names).split())
                try:
                    if done.returncode:
                        bad.check_advice(done)
                        assert state != REFUSED or "not finished after" not in done.stderr, done.stderr
                    elif done.args[1] != "uninstall":
                        check_keys([at for at in bad.others if at in life.network.nodes], {"key-1"})
                except AssertionError as error:
                    failures.append(str(error))
    assert not failures, "\n".join(failures)


def test_stop_backs_up_the_writes_of_a_node_that_recovers_meanwhile(tmp_path, monkeypatch):
    with cluster_with(CUT_OFF, SERVERS[2], tmp_path) as (life, bad):
        wait, events = Cluster.wait_for_recovery_point, []

        def wait_and_recover(cluster, *arguments, **options):
            wait(cluster, *arguments, **options)
            events.append("recovery point")
            if len(events) == 2:  # The first one precedes the pause.
                life.network.cut_off.discard(bad.address)
                time.sleep(10)
                call([bad.address], "SET", "key-2", "value")
                events.append("write")

        monkeypatch.setattr(Cluster, "wait_for_recovery_point", wait_and_recover)
        life.task("stop")
        assert events[-2:] == ["write", "recovery point"]


def test_start_without_a_majority_does_not_end_with_advice_to_rebuild(tmp_path):
    with cluster_with(EMPTY, SERVERS[1], tmp_path) as (life, _):
        BadHost(life, SERVERS[2], EMPTY)
        done = life.deploy(life.secrets, "start")
        assert done.returncode == 1
        assert "operating/disaster-recovery" in done.stderr
