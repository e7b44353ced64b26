"""Processes that run side by side never get the same port, even while nothing listens on it."""

import socket
import subprocess
import sys

import pytest

from comity.chaos import ports
from comity.chaos.ports import free_ports, reserve_block

pytestmark = pytest.mark.no_processes

RESERVE = """
import sys
from comity.chaos import ports

ports.PORTS = range(int(sys.argv[1]), int(sys.argv[1]) + 1)
ports.free_ports(1)
"""


def another_process_gets(port):
    done = subprocess.run([sys.executable, "-c", RESERVE, str(port)], capture_output=True, check=False)
    assert not done.returncode or b"no free ports" in done.stderr, done.stderr
    return not done.returncode


def test_successive_calls_return_different_ports():
    assert len({*free_ports(20), *free_ports(20)}) == 40


def test_unbound_ports_are_refused_to_another_process():
    assert not another_process_gets(free_ports(1)[0])
    assert not another_process_gets(reserve_block([0, 100]) + 100)


def test_port_in_use_is_skipped(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="no free ports"):
            free_ports(1)


def test_oldest_ports_are_released():
    oldest = free_ports(20)
    free_ports(ports.RESERVED_PORTS)
    assert any(map(another_process_gets, oldest))  # A parallel test may have taken some.
