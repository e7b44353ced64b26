"""As the first process of a container, a node and a backup obey SIGTERM before they serve."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.waiting import until

UNSHARE = ("unshare", "--map-root-user", "--pid", "--kill-child")
PAUSE_AT_IMPORT = """
import runpy, sys, time
def pause(event, arguments):
    if event == "import" and arguments[0] == "typer":
        print("paused", flush=True)
        time.sleep(600)
sys.addaudithook(pause)
runpy.run_module("comity", run_name="__main__")
"""
RESTART = """
import os, signal, sys
from comity.cli.serve import _restart_process
if "RESTARTED" not in os.environ:
    _restart_process({"RESTARTED": "1"})
os.kill(1, signal.SIGTERM)
from comity.cli.entry import main
main()
"""


@contextmanager
def first_process(*arguments):
    if subprocess.call(["sh", "-c", " ".join([*UNSHARE, "true"])]):
        pytest.skip("needs PID namespaces")
    process = subprocess.Popen([*UNSHARE, sys.executable, *map(str, arguments)], stdout=subprocess.PIPE)
    with process:
        try:
            yield process
        finally:
            process.kill()


def terminate(process):
    os.kill(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()), signal.SIGTERM)
    return process.wait(20)


@pytest.fixture
def silent():
    """A server that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        yield server


def test_sigterm_ends_the_imports():
    with first_process("-c", PAUSE_AT_IMPORT, "serve") as process:
        assert process.stdout.readline() == b"paused\n"
        assert terminate(process) == 143


def test_sigterm_during_a_restart_in_place_is_not_lost():
    with first_process("-c", RESTART, "--version") as process:
        assert process.wait(60) == 143


def test_sigterm_ends_a_recovery_that_waits_for_its_key(tmp_path):
    key = f"command:sh -c 'touch {tmp_path}/asked; sleep 600'"
    words = ["--data", tmp_path / "data", "--encryption-key", key]
    with first_process("-m", "comity", "serve", *words) as process:
        until("the key is asked for", (tmp_path / "asked").exists, timeout_s=60)
        assert terminate(process) == 143


def test_sigterm_ends_the_wait_for_peers(tmp_path, silent):
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        peer, redis, other = (f"127.0.0.1:{each.getsockname()[1]}" for each in (one, two, silent))
    words = ["--node", 1, "--peer", peer, "--redis", redis, "--admin", "", "--members", f"1={peer},2={other}"]
    with first_process("-m", "comity", "serve", "--data", tmp_path, *words) as process, silent.accept()[0]:
        assert terminate(process) in (0, 143)


def test_sigterm_ends_a_backup_that_waits_for_its_cluster(tmp_path, silent):
    words = ["--url", f"127.0.0.1:{silent.getsockname()[1]}", "--spool", tmp_path / "spool", "--linger"]
    words += [(tmp_path / "archive").as_uri()]
    with first_process("-m", "comity", "backup", "run", *words) as process, silent.accept()[0]:
        assert terminate(process) in (0, 143)
