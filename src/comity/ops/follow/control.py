"""The Unix socket through which `comity cutover` and `comity promote` reach a running follower.

A client sends one line of JSON: `null` for the status, or the fields of an `Ending`. The follower answers
with lines that have "status" and "stage", and the last one also has "result", "error" or "withdrawn".
A client withdraws its request by closing its side of the connection.
"""

from __future__ import annotations

import json
import os
import select
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import chdir, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from comity.ops.follow.requests import Ending

if TYPE_CHECKING:
    from comity.ops.follow.follower import Follower

POLL_S = 0.01
POLLS_PER_STATUS = 25
TIMEOUT_S = 30.0
MAX_PATH_BYTES = 100
"""The longest path of a socket that all systems accept."""


def _at(path: Path, use: Callable[[str], None]) -> None:
    """Bind or connect a socket, whatever the length of its path."""
    if len(os.fsencode(path)) <= MAX_PATH_BYTES:
        use(str(path))
    else:
        with chdir(path.parent):
            use(path.name)


class ControlServer:
    """Answers on its own threads, because the follower's loop can be busy for minutes."""

    def __init__(self, path: Path, follower: Follower) -> None:
        self._path, self._follower = path, follower
        self._result: tuple[Ending, dict[str, Any]] | None = None
        self._failure = ""
        """Why the follower has ended, once the server is closed."""
        self._threads: list[threading.Thread] = []
        self._listener = socket.socket(socket.AF_UNIX)
        path.unlink(missing_ok=True)
        _at(path, self._listener.bind)
        path.chmod(0o600)
        self._listener.listen()
        self._listener.settimeout(0.1)
        self._acceptor = threading.Thread(target=self._accept, name="follow-control", daemon=True)
        self._acceptor.start()

    def answer(self, ending: Ending, result: dict[str, Any]) -> None:
        """Give the result to the client whose request has succeeded."""
        self._result = ending, result

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Tell the clients that still wait why the follower has ended, and remove the socket."""
        self._failure = f"the import has {f'failed: {error}' if isinstance(error, Exception) else 'ended'}"
        self._acceptor.join()
        for thread in self._threads:
            thread.join(1.0)
        self._listener.close()
        self._path.unlink(missing_ok=True)

    def _accept(self) -> None:
        while not self._failure:
            with suppress(TimeoutError):
                thread = threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True)
                self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
                thread.start()

    def _serve(self, connection: socket.socket) -> None:
        connection.settimeout(TIMEOUT_S)
        with connection, connection.makefile("rb") as lines, suppress(OSError, ValueError, TypeError):
            if (fields := json.loads(lines.readline(1 << 12))) is None:
                self._send(connection)
                return
            ending = Ending(**fields)
            self._follower.submit(ending)
            try:
                outcome = self._wait(connection, ending)
            finally:
                ending.withdraw()
            facts = {"is_blocked": ending.is_blocked, "is_refused": ending.is_refused}
            self._send(connection, stage=ending.stage, **facts, **outcome)

    def _wait(self, connection: socket.socket, ending: Ending) -> dict[str, Any]:
        polls = 0
        while True:
            failure = self._failure  # A result is set before it.
            if self._result and self._result[0] is ending:
                return {"result": self._result[1]}
            if ending.error or failure:
                return {"error": ending.error or failure, "has_ended": bool(failure)}
            watched = [] if ending.stage == "finishing" else [connection]
            if select.select(watched, [], [], POLL_S)[0] and ending.withdraw():
                return {"withdrawn": True}
            if (polls := polls + 1) % POLLS_PER_STATUS == 0:
                self._send(connection, stage=ending.stage)

    def _send(self, connection: socket.socket, **fields: Any) -> None:
        connection.sendall(json.dumps({"status": self._follower.status(), **fields}).encode() + b"\n")


class ControlClient:
    """One request to a follower. Raises `OSError`."""

    def __init__(self, path: Path, request: dict[str, Any] | None) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._lines = self._socket.makefile("rb")
        try:
            _at(path, self._socket.connect)
            self._socket.sendall(json.dumps(request).encode() + b"\n")
        except OSError:
            self.close()
            raise

    def messages(self) -> Iterator[dict[str, Any]]:
        """Yield the follower's messages until the connection ends."""
        while (line := self._lines.readline()).endswith(b"\n"):
            yield json.loads(line)

    def withdraw(self) -> None:
        """Ask the follower to drop the request. Its last message says whether it did."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Disconnect."""
        self._lines.close()
        self._socket.close()
