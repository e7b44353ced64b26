"""Nodes of `comity.chaos.cluster` whose flags a test can change, and a minimal RESP client for them."""

import json
import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.replies import INCOMPLETE, ReplyParser
from tests.support.waiting import until

from comity.chaos.cluster import ENTRY_POINT, Cluster, Node, change, connect, settle
from comity.chaos.network import Endpoint
from comity.chaos.ports import free_ports
from comity.ops.login import Login
from comity.ops.processes import ServerProcess
from comity.ops.settled import Statuses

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


def wait_for_ready_line(process: ServerProcess, timeout_s: float = TIMEOUT_S) -> None:
    """Wait until a node has printed its `ready` line. Raise `ProcessFailed` if it exits."""

    def is_ready() -> bool:
        process.expect_running()
        return process.ready or process.becomes_ready()

    until(f"{process.name} is ready", is_ready, timeout_s)


class NodeProcess:
    """One `comity serve` process. Keyword arguments override its flags, and None omits a flag."""

    def __init__(self, directory: Path, number: int, ports: tuple[int, int, int], **flags: Any) -> None:
        self.number = number
        self.port, self.peer, self.admin = ports
        endpoint = Endpoint(number, "127.0.0.1", *ports)
        self.flags: dict[str, Any] = {
            "node": number,
            "data": directory / f"node-{number}",
            "redis": endpoint.redis_address,
            "peer": endpoint.peer_address,
            "admin": endpoint.admin_address,
            **flags,
        }
        self.environment: dict[str, str] = {}
        self.open_files = 0
        """The open file limit of the process, or 0 to inherit it."""
        self.process = Node(endpoint, [], directory / f"node-{number}.log", self.data, Login())
        self.process.stop_with_parent = True

    @property
    def data(self) -> Path:
        return Path(self.flags["data"])

    def start(self) -> NodeProcess:
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        command = ["env", *variables, sys.executable, "-m", ENTRY_POINT, "serve"]
        for name, value in self.flags.items():
            flag = "--" + name.replace("_", "-")
            if value is True:
                command.append(flag)
            elif value is not None:
                command += [flag, str(value)]
        if self.open_files:
            command = ["sh", "-c", f'ulimit -n {self.open_files} && exec "$0" "$@"', *command]
        assert not self.process.running, f"node {self.number} is already running"
        self.process.command = command
        self.process.start()
        return self

    def ready(self, timeout_s: float = TIMEOUT_S) -> NodeProcess:
        wait_for_ready_line(self.process, timeout_s)
        return self

    def output(self) -> str:
        """Return all that the node has logged since its latest start."""
        return self.process.output()

    def wait_exit(self) -> tuple[int, str]:
        """Wait for the process to exit, and return its exit code and output."""
        assert self.process.wait_or_kill(TIMEOUT_S), f"node {self.number} did not exit: {self.process.tail()}"
        return self.process.exit_code, self.output()

    def connect(self) -> RespConnection:
        return RespConnection(self.port)

    def call(self, *words: str | bytes) -> Any:
        connection = self.connect()
        try:
            return connection(*words)
        finally:
            connection.close()

    def status(self) -> dict[str, Any] | None:
        code, body = self.process.admin_get("/status", timeout_s=5) or (0, b"")
        return json.loads(body) if code == 200 else None

    def peak_memory_mb(self) -> int:
        """Return the node's peak resident memory in megabytes. Fail if the node has exited."""
        self.process.expect_running()
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) // 1024

    def kill(self) -> None:
        """Kill the process with SIGKILL and wait for it."""
        self.process.kill()

    def stop(self) -> int:
        """Stop the process with SIGTERM and return its exit code."""
        return self.process.stop(TIMEOUT_S)


class Nodes:
    """The node processes of one cluster."""

    def __init__(self, directory: Path, count: int, **flags: Any) -> None:
        layout = Cluster(count, directory=directory)
        self.members = layout.members
        self.all = [
            NodeProcess(
                directory,
                at.node,
                (at.redis_port, at.peer_port, at.admin_port),
                members=self.members,
                **flags,
            )
            for at in layout.endpoints
        ]

    def leader(self) -> NodeProcess:
        """Wait until all responding nodes agree that one of them leads, and return it."""

        def agreed() -> NodeProcess | None:
            named = {
                node: status["groups"]["default"]["leader"]
                for node in self.all
                if node.process.running and (status := node.status()) is not None
            }
            return next((node for node in named if {node.number} == set(named.values())), None)

        return until("one leader", agreed)

    def settle(self, timeout_s: float = TIMEOUT_S, nodes: Iterable[NodeProcess] | None = None) -> Statuses:
        """Wait until the given nodes are settled. The default is those that were started, and not stopped,
        killed or paused since.
        """
        return settle(self._active() if nodes is None else [node.process for node in nodes], timeout_s)

    def change(self, *words: str | bytes | int, timeout_s: float = 2 * TIMEOUT_S) -> Any:
        """Send an administrative command, wait until the cluster is settled, and return redis-py's reply."""
        return change(self._active(), words, timeout_s)

    def _active(self) -> list[Node]:
        return [node.process for node in self.all if node.process.should_run]

    def follower(self) -> NodeProcess:
        leader = self.leader()
        return next(node for node in self.all if node is not leader and node.process.running)


def processes_of(value: object) -> list[Node]:
    """Return the node processes of a cluster or of a single node, and none for any other value."""
    match value:
        case Cluster():
            return value.nodes
        case Nodes():
            return [node.process for node in value.all]
        case NodeProcess():
            return [value.process]
    return [value] if isinstance(value, Node) else []


@contextmanager
def running_cluster(
    directory: Path, count: int = 1, *, environment: dict[str, str] | None = None, **flags: Any
) -> Iterator[Nodes]:
    """Start a cluster, wait until it is ready, and kill its nodes on exit."""
    nodes = Nodes(directory, count, **flags)
    try:
        for node in nodes.all:
            node.environment |= environment or {}
            node.start()
        for node in nodes.all:
            node.ready()
        if count > 1:
            nodes.settle()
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


class DisposableProcess(ServerProcess):
    """A `comity serve --backend` process in an empty directory, `home`."""

    def __init__(self, directory, backend, *flags, environment=None):
        self.port, self.admin_port = free_ports(2)
        self.url, self.home = f"redis://127.0.0.1:{self.port}", directory / str(self.port)
        self.home.mkdir()
        command = [sys.executable, "-m", "comity", "serve", *map(str, flags)]
        if backend:  # With a login on its command line, a process executes itself again, and so is no fork.
            environment = {"COMITY_BACKEND": backend, **(environment or {})}
        command += ["--redis", f"127.0.0.1:{self.port}", "--admin", f"127.0.0.1:{self.admin_port}"]
        super().__init__("serve", command, self.home.with_suffix(".log"), self.home, environment=environment)
        self.client = connect("127.0.0.1", self.port, TIMEOUT_S)

    def wait_for(self, text):
        until(text, lambda: text in self.log.read_text() or self.expect_running(), TIMEOUT_S)
