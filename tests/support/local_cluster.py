"""The command line and free ports for `comity up`."""

from __future__ import annotations

import os
import socket
import sys

COMITY = [sys.executable, "-m", "comity"]


def free_base() -> int:
    """Return a base port for which the Redis, peer and admin ports of three nodes are all free."""
    base = 31_000 + (os.getpid() * 37) % 1_000
    while True:
        base = 31_000 + (base + 7 - 31_000) % 1_500
        sockets = [socket.socket() for _ in range(9)]
        try:
            for number, each in enumerate(sockets):
                each.bind(("127.0.0.1", base + 100 * (number // 3) + number % 3))
        except OSError:
            continue
        else:
            return base
        finally:
            for each in sockets:
                each.close()
