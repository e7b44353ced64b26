"""The private Unix socket through which redis-py reaches an embedded node.

The socket is in a temporary directory that only its owner may enter. The data directory is not used for it,
because a socket's path is limited to about 100 bytes, and because tools that copy a directory fail on
sockets.
"""

import os
import shutil
import socket
import tempfile
import threading
from collections.abc import Callable, Mapping
from typing import Any

from comity.server.listener import BACKLOG
from comity.system.forks import HomeProcess, keep_from_children

MAX_PARENT_PATH_BYTES = 70
"""The longest temporary directory that leaves room for the rest of the socket's path."""
CONNECTION_OPTIONS = frozenset({"host", "port", "unix_socket_path", "connection_pool", "ssl"})
"""The keywords of redis-py that choose a server, and so have no meaning for an embedded node."""


class PrivateSocket:
    """A Unix socket that is created on first use. `serve` makes the node accept its connections."""

    def __init__(self, serve: Callable[[socket.socket], None]) -> None:
        self._closed = False
        self._serve = serve
        self._home = HomeProcess("the store", "call redis() before the fork")
        self._lock = threading.Lock()
        self._listener: socket.socket | None = None
        self._path = ""

    def open(self) -> str:
        """Create the socket unless it exists, and return its path; "" once it is closed. Raises `OSError`."""
        if self._path or self._closed:
            return self._path
        self._home.check()
        with self._lock:
            if self._listener is None and not self._closed:
                self._listener = _bind_in_private_directory()
                self._path = self._listener.getsockname()
                self._serve(self._listener)
            return self._path

    def close(self) -> None:
        """Remove the socket and its directory. Call this after the node has stopped accepting."""
        with self._lock:
            self._closed = True
            if self._listener is not None:
                self._listener.close()
                shutil.rmtree(os.path.dirname(self._path), ignore_errors=True)
            self._listener, self._path = None, ""


def _bind_in_private_directory() -> socket.socket:
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) > MAX_PARENT_PATH_BYTES:
        parent = "/tmp"  # noqa: S108  # mkdtemp creates a new directory with mode 0700 in it.
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    keep_from_children(listener.fileno())
    directory = ""
    try:
        directory = tempfile.mkdtemp(prefix="comity-", dir=parent)
        listener.bind(os.path.join(directory, "redis.sock"))
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError:
        listener.close()
        if directory:
            shutil.rmtree(directory, ignore_errors=True)
        raise
    return listener


def client_options(
    path: str, given: Mapping[str, Any], no_retry: Any, max_connections: int
) -> dict[str, Any]:
    """Return the keywords of a redis-py client for the socket at `path`. Raises `ValueError`.

    Nothing can be lost between the client and the node, so by default the client neither times out nor
    retries. A timeout would cut a blocking command short, and a retry could apply a write twice.
    """
    if misplaced := sorted(name for name in given if name in CONNECTION_OPTIONS or name.startswith("ssl_")):
        raise ValueError(f"an embedded store has no network address; remove {', '.join(misplaced)}")
    defaults = {"socket_timeout": None, "retry": no_retry, "max_connections": max_connections}
    return {**defaults, **given, "unix_socket_path": path}
