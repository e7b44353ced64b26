"""Test files do not import each other. Shared helpers are in `tests/support`."""

import re
from functools import cache
from pathlib import Path

import pytest
from tests.conftest import PROCESS_FOLDERS

TESTS = Path(__file__).parents[1]
RUN_BY_OTHER_INTERPRETERS = ("releases/surface/", "chaos/applications/")
"""These run with an earlier release or as an application, where the helpers cannot be imported."""
COPIES = {
    # The helper to use: the pattern of a copy, an example of one, and the files that may match.
    "tests.support.replies": (r"hiredis(\.| import .*)Reader", "hiredis.Reader()", {"support/replies.py"}),
    "tests.support.waiting": (
        r"while (not |.* != ).*:\n( +assert .*\n)? +(time|await asyncio)\.sleep\(|import .*\bwait_until\b",
        "while not done():\n    time.sleep(1)",
        {"unit/ops/test_stopwatch.py"},
    ),
    "settle() or change() of a cluster, or tests.support.settling": (
        # Outside an assertion, a comparison with this state is a wait.
        r"""(?m)^(?! *assert\b).*(([!=]=|\bin\b|<=|\breturn\b).*"active"|"active".*([!=]=|\bin\b|<=))""",
        'until("the split", lambda: info()["state"] == "active")',
        # The first checks a promise at one moment, and the second has a stub that lists keyspaces.
        {"operations/actions/copies.py", "unit/ops/test_probe_rate.py"},
    ),
    "comity.ops.stopwatch": (
        r"assert time\.monotonic\(\) (- \w+ )?<",
        "assert time.monotonic() - began_s < 3",
        # The first runs in virtual time, and the second compares with a timeout in real time.
        {"public_bugs/programs/lock_waiters.py", "unit/ops/test_local_child.py"},
    ),
    "comity.chaos.ports": (r"def _?(free|unused)_\w*ports?\(", "def free_port():", set()),
    "comity.chaos.cluster or tests.support.real_nodes": (
        r'(COMITY|"comity[\w.]*"|ENTRY_POINT),\s+"serve"(?!, "--gateway")',
        'Popen([*COMITY, "serve"])',
        # The second starts nodes in a PID namespace, and stops them before they serve.
        {"support/real_nodes.py", "integration/test_first_process.py"},
    ),
}


@cache
def sources():
    paths = set(TESTS.rglob("*.py")) - {Path(__file__)}
    return {str(path.relative_to(TESTS)): path.read_text() for path in paths}


def test_no_module_imports_from_a_test_file():
    imports_test = re.compile(r"^\s*from tests[\w.]*(\.| import )test_", re.MULTILINE)
    assert [name for name, text in sources().items() if imports_test.search(text)] == []


@pytest.mark.parametrize("helper", COPIES)
def test_shared_helper_has_no_copy(helper):
    pattern, example, owners = COPIES[helper]
    assert re.search(pattern, example)
    found = {name for name, text in sources().items() if re.search(pattern, text)}
    assert {name for name in found if not name.startswith(RUN_BY_OTHER_INTERPRETERS)} == owners, (
        f"use {helper}"
    )


def test_file_that_starts_nodes_has_tests_marked_processes():
    """Otherwise, `make test-stalls` would leave it out."""
    starts_nodes = re.compile(r"^from (tests.support.real_nodes|tools.fixtures.cluster) import", re.MULTILINE)
    imports_cluster = re.compile(r"^from comity.chaos.cluster import .*\bCluster\b", re.MULTILINE)
    for name, text in sources().items():
        is_in_folder = any(map((TESTS / name).is_relative_to, PROCESS_FOLDERS))
        if "/test_" not in name or (is_in_folder and "mark.no_processes" not in text):
            continue
        if starts_nodes.search(text) or (imports_cluster.search(text) and re.search(r"\bCluster\(", text)):
            assert "mark.processes" in text, name
