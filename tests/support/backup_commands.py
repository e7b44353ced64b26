"""Runs the backup commands of the CLI."""

import subprocess
import sys


def run_command(*words: object, code: int = 0) -> str:
    command = [sys.executable, "-m", "comity", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout if "--json" in words else done.stdout + done.stderr
