"""`make up` leaves no process running, however it is stopped."""

import os
import pty
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.local_cluster import free_base
from tests.support.tiers import soak_except
from tests.support.waiting import until

from comity.server.disk.datadir import lock_holder

PROJECT = Path(__file__).parents[2]


@pytest.fixture
def environment(tmp_path: Path) -> Path:
    """Return a directory that `make` accepts as an installed virtual environment, backed by this Python."""
    programs = tmp_path / "environment" / "bin"
    programs.mkdir(parents=True)
    (programs / "python").symlink_to(sys.executable)
    (programs / "comity").write_text(f'#!/bin/sh\nexec {sys.executable} -m comity "$@"\n')
    (programs / "comity").chmod(0o755)
    (programs.parent / ".user").touch()
    return programs.parent


ENDS: dict[str, Callable[[int, int], object]] = {
    "Ctrl-C": lambda make, terminal: os.write(terminal, b"\x03"),
    "SIGTERM to make": lambda make, terminal: os.kill(make, signal.SIGTERM),
    "SIGKILL to make": lambda make, terminal: os.kill(make, signal.SIGKILL),
    "a closed terminal": lambda make, terminal: os.close(terminal),
}


@pytest.mark.parametrize("end", soak_except(ENDS, "Ctrl-C", "SIGKILL to make"))
def test_stopping_make_up_stops_the_node(end: str, environment: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    arguments = f"ARGS=--nodes 1 --base-port {free_base()} --data {data}"
    make, terminal = pty.fork()
    if not make:
        os.chdir(PROJECT)
        os.execvp("make", ["make", "up", f"VENV={environment}", arguments])
    output = b""
    while b"ready " not in output:
        output += os.read(terminal, 4096)
    node = lock_holder(str(data / "node-1"))
    assert node
    ENDS[end](make, terminal)
    if end != "a closed terminal":
        with suppress(OSError):  # Reading fails once every process has closed the terminal.
            while more := os.read(terminal, 4096):
                output += more
        os.close(terminal)
    os.waitpid(make, 0)
    assert output.replace(b"^C", b"").count(b"\n") <= 4, output
    until("the node is gone", lambda: not Path(f"/proc/{node}").exists())
