"""In every test, a stopwatch measures the timeouts of `subprocess`."""

import subprocess
from types import SimpleNamespace

import pytest
from tests import process_timeouts

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _short_slices(monkeypatch):
    monkeypatch.setattr(process_timeouts, "SLICE_S", 0.01)


def test_starved_command_outlasts_its_timeout_and_loses_no_input_or_output(monkeypatch):
    monkeypatch.setattr(process_timeouts, "Stopwatch", lambda: SimpleNamespace(elapsed_s=lambda: 0))
    data, script = bytes(range(256)) * 4000, "echo first; sleep 0.1; cat; exec >&- 2>&-; sleep 0.1"
    done = subprocess.run(["sh", "-c", script], input=data, capture_output=True, timeout=0.02, check=True)
    assert done.stdout == b"first\n" + data
    assert subprocess.call(["sleep", "0.1"], timeout=0.02) == 0


@pytest.mark.parametrize("run", [subprocess.call, subprocess.check_output])
def test_command_that_hangs_times_out(run):
    with pytest.raises(subprocess.TimeoutExpired, match=r"after 0\.1 seconds"):
        run(["sleep", "3600"], timeout=0.1)
