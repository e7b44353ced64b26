"""A sample of the generated operator."""

import subprocess
import sys
from pathlib import Path


def test_random_operations_keep_their_promises(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # A failure then shows the logs.
    command = [sys.executable, "-m", "tests.operations", "--seed", "0", "--actions", "30"]
    command += ["--without", "degrade"]  # Other actions would wait for the bad node.
    root = Path(__file__).parents[2]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "seed 0: 30 actions" in result.stdout
