"""A failed test of real processes shows how their logs end."""

import pytest

FAILING = """
import pytest

@pytest.mark.processes
def test_it(tmp_path):
    (tmp_path / "folder.log").mkdir()
    (tmp_path / "node-1.log").write_bytes(b"".join(b"event %d \\xff\\n" % number for number in range(100)))
    assert False
"""


@pytest.mark.slow
def test_failure_shows_the_load_and_the_last_lines_of_each_log(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers = processes")
    pytester.makepyfile(FAILING)
    result = pytester.runpytest("-p", "tests.process_logs")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*Load average*", "*End of *node-1.log*", "event 99 *"])
    result.stdout.no_fnmatch_line("event 1 *")
