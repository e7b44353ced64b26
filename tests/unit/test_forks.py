"""A forked command behaves like one in a new interpreter."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from tests.forks import FORKER
from tests.releases.old_sources import FORMATS, LAST_WITH_OLDER_FORMAT, environment_of
from tests.stalls import lineages
from tests.support.forker import SERVER
from tests.support.local_cluster import free_base
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.network import Namespaces

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
]
COMITY = [sys.executable, "-m", "comity"]
FRESH = {"PYTHONFAULTHANDLER": "1"}
"""Any variable that the interpreter reads at its start rules out a fork."""


@pytest.fixture(autouse=True)
def forker(request):
    """The plugin's forker, or None. An earlier test may have left variables that rule out forks."""
    forker = request.config.stash.get(FORKER, None)
    with patch.dict(os.environ, forker.environment if forker else {}, clear=bool(forker)):
        yield forker


def is_fork(pid):
    return str(SERVER) in Path(f"/proc/{pid}/cmdline").read_text()


@pytest.mark.parametrize("words", ["--version", "--help", "nonsense", "check history.json"])
def test_fork_has_the_same_output_and_exit_code(tmp_path, words):
    (tmp_path / "history.json").write_text("no history")

    def run(variables):
        environment = os.environ | {"COLUMNS": "60"} | variables
        command = [*COMITY, *words.split()]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)
        return done.returncode, done.stdout, done.stderr

    assert run({}) == run(FRESH)


def test_node_is_a_child_with_its_own_session_and_variables_and_the_usual_memory(tmp_path, forker):
    peaks_mb = []
    with running_cluster(tmp_path) as nodes:
        (node,) = nodes.all
        for variables, forks in (({}, forker is not None), (FRESH, False)):
            node.kill()
            assert node.process.exit_code == -signal.SIGKILL
            node.environment = {"COMITY_BOUNDS_CONNECTIONS": "77", **variables}
            pid = node.start().ready().process.pid
            assert is_fork(pid) == forks
            assert os.getsid(pid) == pid
            assert node.call("CONFIG", "GET", "maxclients") == [b"maxclients", b"77"]
            peaks_mb.append(node.peak_memory_mb())
        assert node.stop() == 0
    assert peaks_mb[0] > peaks_mb[1] - 20, "a fork would pass limits that a new process exceeds"


def test_node_of_an_earlier_release_is_a_fork_that_runs_that_release(tmp_path, forker):
    with running_cluster(tmp_path, environment=environment_of(LAST_WITH_OLDER_FORMAT)) as nodes:
        (node,) = nodes.all
        assert is_fork(node.process.pid) == (forker is not None)
        assert node.status()["format"] == FORMATS[LAST_WITH_OLDER_FORMAT]


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and ip")
def test_fork_enters_the_network_namespace_of_its_command(forker):
    with Cluster(1, network=Namespaces([1])) as cluster:
        cluster.start()
        pid = cluster.node(1).pid
        assert is_fork(pid) == (forker is not None)
        assert os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net")


def test_node_of_up_is_a_fork_and_no_child_outlives_up(tmp_path, forker):
    def has_exited(pid):
        try:
            return not Path(f"/proc/{pid}/cmdline").read_text()
        except OSError:
            return True

    command = [*COMITY, "up", "--nodes=1", "--no-probe", f"--base-port={free_base()}", f"--data={tmp_path}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as up:
        try:
            assert up.stdout.readline().startswith(b"ready ")
            node = int((tmp_path / "node-1" / "lock").read_text())
            children = {lineage[0] for lineage in lineages(up.pid)}
            assert node in children
            assert is_fork(node) == (forker is not None)
        finally:
            up.kill()
    until("the children exit", lambda: all(map(has_exited, children)))
