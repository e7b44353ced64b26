"""Runs `comity import --follow` beside a test."""

import json
import subprocess
import sys
from contextlib import contextmanager


@contextmanager
def follower(*words):
    """Run `comity` with these words until it has made its first copy, and yield its process."""
    command = [sys.executable, "-m", "comity", *words, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any(json.loads(line)["phase"] == "following" for line in process.stdout)
            yield process
        finally:
            process.kill()
