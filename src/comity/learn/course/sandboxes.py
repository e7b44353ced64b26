"""Runs each node of a solution in its own process. Replies are bounded in size and decoded as plain data."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

REPLY_BYTES, MAX_NESTING_DEPTH = 64_000, 30


class Reply(msgspec.Struct):
    """The result and effects of one call to a node."""

    result: Any = None
    sent: list[tuple[Any, str]] = []
    """The sent messages, as pairs of target and JSON text."""
    outputs: list[Any] = []
    """The values that the node reported as results during the call."""
    saved: str = ""
    """The JSON text of the state that the node saved during the call; empty if it saved none."""
    printed: str = ""
    error: str = ""
    """A description of the exception that the call raised; empty if none."""
    loading: bool = False
    """Whether the exception was raised while the solution's file was loading."""
    fatal: str = ""
    """The reason why the node's process cannot continue; empty if it can."""


def _too_deep(value: Any, room: int = MAX_NESTING_DEPTH) -> bool:
    inside = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return room < 0 or any(_too_deep(each, room - 1) for each in inside)


class Sandboxes:
    """One sandbox process per node of a solution, started on demand. Once `seconds` have passed, every call
    raises `TimeoutError`.
    """

    def __init__(self, source: bytes, seconds: float) -> None:
        self.calls = 0
        """The number of calls made to the solution so far."""
        self._source = source
        self._deadline = time.monotonic() + seconds
        self._guests: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}
        """Each node's sandbox process, and the socket to it."""

    def call(self, node: int, method: str, arguments: object) -> Reply:
        """Call a method of a node."""
        self.calls += 1
        if node not in self._guests:
            self._start(node)
        return self._exchange(node, (method, arguments))

    def kill(self, node: int) -> None:
        """Kill a node. Its next call goes to a fresh process in which the solution has never run."""
        os.kill(self._guests[node][0].pid, signal.SIGUSR1)
        self._exchange(node)

    def kill_all(self) -> None:
        """Kill every node, so that each one's next call goes to a fresh process."""
        for node in self._guests:
            self.kill(node)

    def close(self) -> None:
        """Stop all sandbox processes."""
        while self._guests:
            _, (process, link) = self._guests.popitem()
            # Closing the socket makes the guest reap its child; a container may have no init to do that.
            with link, suppress(OSError):
                link.shutdown(socket.SHUT_WR)
                link.settimeout(0.2)
                link.recv(1)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def _start(self, node: int) -> None:
        link, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(  # noqa: S603
                [sys.executable, "-SP", Path(__file__).resolve().with_name("guest.py")],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={"PYTHONHASHSEED": "0", "LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH", "")},
                cwd="/",
                process_group=0,
            )
        self._guests[node] = process, link
        if self._exchange(node).fatal:
            raise RuntimeError("cannot start a process with resource limits; grading requires Linux")
        self._exchange(node, self._source.hex())

    def _exchange(self, node: int, request: object = None) -> Reply:
        """Send `request` to a node's sandbox unless it is None, and return the sandbox's next reply."""
        link, line = self._guests[node][1], b""
        try:
            while b"\n" not in line:
                if (left := self._deadline - time.monotonic()) <= 0:
                    raise TimeoutError
                link.settimeout(left)
                if request is not None and not line:
                    link.sendall(msgspec.json.encode(request) + b"\n")
                if not (more := link.recv(REPLY_BYTES)):
                    raise ConnectionError
                line += more
                if len(line) > REPLY_BYTES:
                    return Reply(fatal=f"sends, saves or returns more than {REPLY_BYTES:,} bytes in one call")
            reply = msgspec.json.decode(line.partition(b"\n")[0], type=Reply)
            if _too_deep(
                [reply.result, reply.outputs, [[to, msgspec.json.decode(m)] for to, m in reply.sent]]
            ):
                return Reply(fatal="nests values too deeply")
        except ConnectionError:
            return Reply(fatal="terminates its process")
        except msgspec.DecodeError, ValueError, RecursionError:
            return Reply(fatal="returns data that is not plain JSON")
        return reply
