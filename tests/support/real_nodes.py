"""Real `comity serve` processes on free ports, and a minimal RESP client for them."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.replies import INCOMPLETE, ReplyParser
from tests.support.waiting import until

from comity.chaos.ports import free_ports

TIMEOUT_S = 30.0


class RespConnection:
    """A plain connection to a node that sends commands or raw bytes and reads replies."""

    def __init__(self, port: int, timeout_s: float = TIMEOUT_S) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout_s)
        self.reader = ReplyParser(error=str)

    def raw(self, data: bytes) -> Any:
        self.socket.sendall(data)
        return self.reply()

    def send(self, *words: str | bytes) -> None:
        encoded = [word.encode() if isinstance(word, str) else word for word in words]
        self.socket.sendall(
            b"*%d\r\n%b" % (len(encoded), b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in encoded))
        )

    def reply(self) -> Any:
        """Return the next reply, an error reply as `str`, or b"" if the node closed the connection."""
        while (answer := self.reader.take()) is INCOMPLETE:
            data = self.socket.recv(1 << 16)
            if not data:
                return b""
            self.reader.feed(data)
        return answer

    def __call__(self, *words: str | bytes) -> Any:
        self.send(*words)
        return self.reply()

    def close(self) -> None:
        self.socket.close()


class NodeProcess:
    """One `comity serve` process. Keyword arguments override its flags, and None omits a flag."""

    def __init__(self, directory: Path, number: int, ports: tuple[int, int, int], **flags: Any) -> None:
        self.directory = directory
        self.number = number
        self.port, self.peer, self.admin = ports
        self.flags: dict[str, Any] = {
            "node": number,
            "data": directory / f"node-{number}",
            "redis": f"127.0.0.1:{self.port}",
            "peer": f"127.0.0.1:{self.peer}",
            "admin": f"127.0.0.1:{self.admin}",
            **flags,
        }
        self.environment: dict[str, str] = {}
        self.open_files = 0
        """The open file limit of the process, or 0 to inherit it."""
        self.process: subprocess.Popen[bytes] | None = None
        self.out = directory / f"node-{number}.out"
        self.err = directory / f"node-{number}.err"

    @property
    def data(self) -> Path:
        return Path(self.flags["data"])

    def start(self) -> NodeProcess:
        command = [sys.executable, "-m", "comity", "serve"]
        for name, value in self.flags.items():
            flag = "--" + name.replace("_", "-")
            if value is True:
                command.append(flag)
            elif value is not None:
                command += [flag, str(value)]
        if self.open_files:
            command = ["sh", "-c", f'ulimit -n {self.open_files} && exec "$0" "$@"', *command]
        with self.out.open("wb") as out, self.err.open("wb") as err:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                env={**os.environ, **self.environment},
            )
        return self

    def ready(self) -> NodeProcess:
        def is_ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, f"node {self.number} ended: {self.err.read_text()[-2000:]}"
            return self.out.read_bytes().startswith(b"ready ")

        until(f"node {self.number} ready", is_ready)
        return self

    def wait_exit(self) -> tuple[int, str]:
        """Wait for the process to exit, and return its exit code and stderr."""
        assert self.process is not None
        code = self.process.wait(TIMEOUT_S)
        return code, self.err.read_text()

    def connect(self) -> RespConnection:
        return RespConnection(self.port)

    def call(self, *words: str | bytes) -> Any:
        connection = self.connect()
        try:
            return connection(*words)
        finally:
            connection.close()

    def status(self) -> dict[str, Any] | None:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.admin}/status", timeout=5) as answer:
                found: dict[str, Any] = json.loads(answer.read())
                return found
        except (OSError, urllib.error.URLError, ValueError):
            return None

    def peak_memory_mb(self) -> int:
        """Return the node's peak resident memory in megabytes. Fail if the node has exited."""
        assert self.process is not None
        assert self.process.poll() is None, f"node {self.number} ended: {self.err.read_text()[-2000:]}"
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) // 1024

    def kill(self) -> None:
        """Kill the process with SIGKILL and wait for it."""
        if self.process is not None:
            with suppress(ProcessLookupError):
                self.process.kill()
            self.process.wait(TIMEOUT_S)

    def stop(self) -> int:
        """Stop the process with SIGTERM and return its exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(TIMEOUT_S)


class Nodes:
    """The node processes of one cluster."""

    def __init__(self, directory: Path, count: int, **flags: Any) -> None:
        ports = free_ports(3 * count)
        triples = [(ports[3 * i], ports[3 * i + 1], ports[3 * i + 2]) for i in range(count)]
        self.members = ",".join(
            f"{i + 1}=127.0.0.1:{peer}/127.0.0.1:{redis}" for i, (redis, peer, _) in enumerate(triples)
        )
        self.all = [
            NodeProcess(directory, i + 1, triple, members=self.members, **flags)
            for i, triple in enumerate(triples)
        ]

    def leader(self) -> NodeProcess:
        """Wait until all responding nodes agree on a leader, and return it."""

        def agreed() -> NodeProcess | None:
            found = {
                status["groups"]["default"]["leader"]
                for node in self.all
                if node.process is not None
                and node.process.poll() is None
                and (status := node.status()) is not None
            }
            if len(found) != 1 or not (number := found.pop()):
                return None
            return next((node for node in self.all if node.number == number), None)

        return until("one leader", agreed)

    def follower(self) -> NodeProcess:
        leader = self.leader()
        return next(
            node
            for node in self.all
            if node is not leader and node.process is not None and node.process.poll() is None
        )


@contextmanager
def running_cluster(directory: Path, count: int = 1, **flags: Any) -> Iterator[Nodes]:
    """Start a cluster, wait until it is ready, and kill its nodes on exit."""
    nodes = Nodes(directory, count, **flags)
    try:
        for node in nodes.all:
            node.start()
        for node in nodes.all:
            node.ready()
        yield nodes
    finally:
        for node in nodes.all:
            node.kill()


@contextmanager
def running_node(directory: Path, **flags: Any) -> Iterator[NodeProcess]:
    """Yield a node that is not started yet, and kill it on exit."""
    ports = free_ports(3)
    node = NodeProcess(directory, int(flags.pop("node", 1)), (ports[0], ports[1], ports[2]), **flags)
    try:
        yield node
    finally:
        node.kill()
