"""Installs the frameworks that tests run into `build/applications`. Delete that folder to renew them.

They stay out of the development environment, because some pin other versions than the lock file.
"""

import fcntl
import subprocess
from pathlib import Path

PROGRAMS = Path(__file__).parents[1] / "chaos" / "applications"
INSTALLED = Path(__file__).parents[2] / "build" / "applications"


def install_once(directory, *command):
    marker, words = directory / "installed", [str(word) for word in command]
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test may be installing the same.
        if not marker.exists() or marker.read_text() != repr(words):
            subprocess.run(words, check=True, timeout=600)
            marker.write_text(repr(words))
