"""Reserves loopback ports for test clusters that run side by side.

A port that can be bound may still belong to a node that is down or has not started yet. So a process also
locks byte N of a shared, empty file to reserve port N. The kernel releases its locks when it exits.
"""

import fcntl
import os
import socket
import tempfile
import threading
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache

PORTS = range(11_000, 31_000)
"""These lie below the ephemeral range, where an outgoing connection could take the port of a stopped node."""
RESERVED_PORTS = 500
"""A process keeps this many of its latest ports, so that it can start any number of clusters in turn."""

_reserved: deque[int] = deque()
_thread_lock = threading.Lock()


def free_ports(count: int) -> list[int]:
    """Reserve and return distinct ports that are free on 127.0.0.1. Raise `OSError` if too few are left.

    Only a program that does not use this module, or runs as another user, may still bind one first.
    """
    return [reserve_block([0]) for _ in range(count)]


def reserve_block(offsets: Collection[int]) -> int:
    """Return a base port, and reserve the port at each offset from it as `free_ports` does."""
    with choosing_addresses():
        bases = range(PORTS.start, PORTS.stop - max(offsets))
        first = _reserved[-1] - PORTS.start if _reserved else os.getpid() * 97
        for step in range(len(bases)):
            base = bases[(first + step) % len(bases)]
            if _reserve([base + offset for offset in offsets]):
                return base
    raise OSError(f"no free ports between {PORTS[0]} and {PORTS[-1]}")


@contextmanager
def choosing_addresses() -> Iterator[None]:
    """Make the user's other processes and threads wait before they choose ports or a subnet."""
    with _thread_lock:
        fcntl.lockf(_lock_file(), fcntl.LOCK_EX, 1, 0)
        try:
            yield
        finally:
            _unlock(0)


def _reserve(ports: list[int]) -> bool:
    """Reserve all of these ports or none."""
    if any(port in _reserved for port in ports):  # A process's own locks never conflict.
        return False
    with ExitStack() as undo:
        try:
            for port in ports:
                # The lock comes first, because a probe could make the owner's node fail to bind.
                fcntl.lockf(_lock_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                undo.callback(_unlock, port)
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        undo.pop_all()
    _reserved.extend(ports)
    while len(_reserved) > RESERVED_PORTS:
        _unlock(_reserved.popleft())
    return True


def _unlock(byte: int) -> None:
    fcntl.lockf(_lock_file(), fcntl.LOCK_UN, 1, byte)


@cache
def _lock_file() -> int:
    # Processes with different values of TMPDIR still share the ports.
    directory = "/tmp" if os.access("/tmp", os.W_OK) else tempfile.gettempdir()  # noqa: S108 - never written
    path = os.path.join(directory, f".comity-ports-{os.geteuid()}.lock")
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
