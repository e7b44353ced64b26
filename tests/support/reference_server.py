"""A real Redis or Valkey server and a comity node, for comparing their replies."""

import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress

from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.store.engines.memory import MemoryEngine
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import encode_batch, encode_proposal


def server_program() -> str | None:
    path = shutil.which("redis-server")
    if path is None:
        return None
    version = subprocess.run([path, "--version"], capture_output=True, text=True, check=False).stdout
    return path if version.startswith("Redis server v=7.") else None


def encoded(args: list[bytes]) -> bytes:
    return b"*%d\r\n%b" % (len(args), b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args))


def end_of_reply(data: bytes, position: int) -> int:
    """Return the end offset of the reply that starts at `position`. Raise ValueError if the reply is
    incomplete.
    """
    end = data.index(b"\r\n", position) + 2
    kind, line = data[position : position + 1], data[position + 1 : end - 2]
    if kind in (b"$", b"=") and line != b"-1":
        end += int(line) + 2
        if end > len(data):
            raise ValueError("incomplete")
    elif kind in (b"*", b"~", b"%", b">") and line != b"-1":
        for _ in range(int(line) * (2 if kind == b"%" else 1)):
            end = end_of_reply(data, end)
    return end


class Redis:
    """A connection to the reference server that returns raw replies."""

    def __init__(self, port: int, protocol: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.pending = b""
        self.run([[b"HELLO", b"%d" % protocol]])

    def run(self, commands: list[list[bytes]]) -> list[bytes]:
        self.socket.sendall(b"".join(map(encoded, commands)))
        replies = []
        for _ in commands:
            while True:
                with suppress(ValueError):
                    end = end_of_reply(self.pending, 0)
                    replies.append(self.pending[:end])
                    self.pending = self.pending[end:]
                    break
                received = self.socket.recv(1 << 16)
                assert received, "redis-server closed the connection"
                self.pending += received
        return replies


class ComityMachine:
    """comity's state machine behind the same interface as a reference server connection."""

    def __init__(self, protocol: int) -> None:
        self.machine = StateMachine(1, MemoryEngine())
        self.protocol = protocol

    def run(self, commands: list[list[bytes]]) -> list[bytes]:
        index = self.machine.applied + 1
        batch = encode_batch(1, 1, index, index - 1, self.protocol, commands)
        (answer,) = self.machine.apply(index, 1, encode_proposal(int(time.time() * 1000), [batch]))
        assert answer.replies is not None
        if index % 5 == 0:
            job = self.machine.begin_flush()
            assert job is not None
            job.run()
            self.machine.end_flush(job)
        return answer.replies


def running(server: str, *options: str) -> Iterator[int]:
    """Start the `server` program, yield its port, and stop it when the generator resumes."""
    (free,) = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        process = subprocess.Popen(
            [server, "--port", str(free), "--bind", "127.0.0.1", "--save", "", "--dir", directory, *options],
            stdout=subprocess.DEVNULL,
        )
        try:
            until(
                f"{server} listens",
                lambda: socket.create_connection(("127.0.0.1", free), 1),
                retry_on=OSError,
            ).close()
            yield free
        finally:
            process.terminate()
            process.wait(10)
