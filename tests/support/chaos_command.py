"""Runs a chaos command of the CLI as a child process."""

import subprocess
import sys


def comity(*arguments: str, timeout_s: float = 120) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "comity", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout_s)
