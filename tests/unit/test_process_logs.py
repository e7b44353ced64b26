"""A failed test of real processes shows how their logs end."""

import pytest

pytestmark = pytest.mark.slow

HEAD = """
import subprocess, tempfile
from pathlib import Path

import pytest
from tests.process_logs import EXPORTERS
from tests.support.waiting import until

from comity.ops.processes import ServerProcess

pytestmark = pytest.mark.processes

def run_node(directory, name="node-1.log"):
    command = ["sh", "-c", r"seq 100; printf 'last %s \\377' words"]
    node = ServerProcess("node", command, Path(directory, name))
    node.start()
    node.wait_or_kill(60)
"""
CASES = {
    "deleted directory": """
def test_it():
    with tempfile.TemporaryDirectory() as directory:
        run_node(directory)
    assert False
""",
    "set-up": """
@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    run_node(tmp_path_factory.mktemp("cluster"))
    assert False

def test_it(cluster): ...
""",
    "teardown": """
@pytest.fixture
def cluster():
    with tempfile.TemporaryDirectory() as directory:
        yield run_node(directory)
    assert False

def test_it(cluster): ...
""",
    "old release": """
def test_it(tmp_path):
    run_node(tmp_path, "node-1.err")
    assert False
""",
    "node of another process": """
def test_it(tmp_path):
    script = "mkdir -p a/data/folder.log; sleep 0.05; cd a/data; echo last words | tee 000004.log >node-1.log"
    subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True)
    assert False
""",
    "quiet shared node of another process": """
@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    log = tmp_path_factory.mktemp("cluster") / "node-1.log"
    script = "(echo last words; touch -d yesterday $0; exec cat) >$0"
    with subprocess.Popen(["sh", "-c", script, log], stdin=subprocess.PIPE):
        until("an old log", lambda: log.exists() and log.stat().st_mtime < log.parent.stat().st_mtime - 60)
        yield

def test_first(cluster): ...
def test_it(cluster): assert False
""",
    "exported journal": """
def test_it(tmp_path, request):
    EXPORTERS.append(lambda: run_node(tmp_path))
    request.addfinalizer(EXPORTERS.pop)
    assert False
""",
}
EARLIER = """
def test_earlier(tmp_path):
    run_node(tmp_path, "earlier.log")
    subprocess.run(["touch", "-d", "yesterday", tmp_path / "earlier.log"], check=True)
"""


@pytest.mark.parametrize("case", CASES)
def test_failure_shows_the_load_and_the_last_lines_of_its_own_logs(pytester, monkeypatch, case):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers = processes")
    pytester.makepyfile(HEAD + EARLIER + CASES[case])
    result = pytester.runpytest("-p", "tests.process_logs", "--tb=short")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["*Load average*", "*End of *node-1.*", "last words*"])
    assert result.stdout.str().count("- End of ") == 1
    result.stdout.no_fnmatch_line("1")
