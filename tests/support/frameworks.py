"""Installs the frameworks that tests run into `build/applications`. Delete that folder to renew them.

They stay out of the development environment, because Celery pins other versions than the lock file.
"""

import subprocess
from pathlib import Path

PROGRAMS = Path(__file__).parents[1] / "chaos" / "applications"
INSTALLED = Path(__file__).parents[2] / "build" / "applications"


def install_once(directory, *command):
    if not (directory / "installed").exists():
        directory.mkdir(parents=True, exist_ok=True)
        subprocess.run([str(word) for word in command], check=True, timeout=600)
        (directory / "installed").touch()
