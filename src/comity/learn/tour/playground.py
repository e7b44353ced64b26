"""The tour's three-node cluster, and the interpreter for the commands that the user types."""

import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import hiredis

from comity.chaos.cluster import Cluster, Node
from comity.chaos.network import Loopback
from comity.formats import resp
from comity.learn.tour.tcp_proxy import CHUNK_BYTES, PartitionProxy
from comity.ops.admin_http import ask
from comity.ops.processes import ProcessFailed, wait_until
from comity.ops.settled import wait_until_settled

NODES = (1, 2, 3)
READY_TIMEOUT_S = 60.0
ANSWER_TIMEOUT_S = 30.0
COMMAND_TIMEOUT_S = 180.0
STREAMING_COMMANDS = ("monitor", "subscribe", "psubscribe", "ssubscribe")
"""Redis commands that stream more than one reply."""
LONG_RUNNING_COMMANDS = (["up"], ["backup", "start"])
"""comity commands that could leave a process running after the tour."""


class Playground:
    """A local cluster that stores its data in `directory`. Its nodes exit with this process, even if it is
    killed.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        network = Loopback(NODES)
        self.endpoints = {node: network.endpoint(node) for node in NODES}
        self.url = "redis://" + ",".join(each.redis_address for each in self.endpoints.values())
        self.proxy = PartitionProxy({node: each.peer_port for node, each in self.endpoints.items()})
        self.cluster = Cluster(
            len(NODES),
            network=network,
            directory=directory / "comity-data",
            proxy_ports={node: self.proxy.port(node) for node in NODES},
        )
        for process in self.cluster.nodes:
            process.stop_with_parent = True
        self.connections: dict[int, socket.socket] = {}
        """One connection per node, kept open between commands because MULTI and AUTH need it."""

    @property
    def running(self) -> list[int]:
        """The IDs of the running nodes."""
        return [node for node in NODES if self.cluster.node(node).running]

    def reset(self) -> None:
        """Heal partitions, restart killed nodes, close client connections and wait until settled.

        Raise `ProcessFailed` or `TimeoutError` if the cluster does not recover.
        """
        for node in NODES:
            self._disconnect(node)
        self.proxy.partitioned_nodes.clear()
        self._start()

    def close(self) -> None:
        """Kill the nodes and close the proxy."""
        for node in self.running:
            self._kill(node)
        self.proxy.close()

    def run(self, line: str, *, captured: bool = True) -> str:
        """Execute one typed line and return its output. Unless `captured`, comity commands write to the
        terminal.
        """
        try:
            match shlex.split(line):
                case ["comity", *words]:
                    return self._run_comity_command(words, captured)
                case ["kill", which]:
                    return self._kill(self._node(which))
                case ["start"]:
                    return self._start()
                case ["cut", which]:
                    self.proxy.partitioned_nodes.add(node := self._node(which))
                    return f"node {node} is partitioned from the others; clients can still reach it"
                case ["heal"]:
                    self.proxy.partitioned_nodes.clear()
                    return "the network is healed"
                case ["kill" | "start" | "cut" | "heal", *_]:
                    raise ValueError("expected kill NODE, start, cut NODE or heal")
                case [at, *words] if at.startswith("@"):
                    return self._run_redis_command(self._node(at[1:]), words)
                case words:
                    return self._run_redis_command(
                        min(self.running, key=self.proxy.partitioned_nodes.__contains__, default=1), words
                    )
        except (ValueError, subprocess.TimeoutExpired) as error:
            return f"(error) {error}"

    def _node(self, word: str) -> int:
        if word in map(str, NODES):
            return int(word)
        if word != "leader":
            raise ValueError(f"unknown node {word!r}; use 1, 2, 3 or leader")
        if leader := self._leader():
            return leader
        raise ValueError("there is no leader at the moment; see comity status")

    def _leader(self) -> int:
        """Return the running node that a majority reports as leader, or 0."""
        statuses = [ask(self.endpoints[node].admin_address, "/status") for node in self.running]
        leaders = [status["groups"]["default"]["leader"] for status in statuses if status]
        return next((node for node in self.running if 2 * leaders.count(node) > len(NODES)), 0)

    def _kill(self, node: int) -> str:
        if node not in self.running:
            raise ValueError(f"node {node} is already down; type start to restart it")
        self.cluster.node(node).kill()
        self._disconnect(node)
        return f"node {node} was killed with SIGKILL"

    def _start(self) -> str:
        """Start the nodes that are down and, unless there is a partition, wait until all are settled."""
        dead = [node for node in NODES if node not in self.running]
        for node in dead:
            self._disconnect(node)
            self.cluster.node(node).start()
        if not self.proxy.partitioned_nodes:
            wait_until(lambda: all(map(_is_ready, self.cluster.nodes)), READY_TIMEOUT_S, "the nodes")
            wait_until_settled(lambda: {n.number: n.report() for n in self.cluster.nodes}, READY_TIMEOUT_S)
        return "\n".join(f"node {node} restarted" for node in dead) or "all nodes are running"

    def _run_comity_command(self, words: list[str], captured: bool) -> str:
        if any(words[: len(each)] == each for each in LONG_RUNNING_COMMANDS):
            raise ValueError("that command could outlive the tour; run it in another terminal")
        done = subprocess.run(
            [sys.executable, "-u", "-m", "comity", *words],
            cwd=self.directory,
            env=os.environ | {"COMITY_URL": self.url},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE if captured else None,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_TIMEOUT_S if captured else None,
            text=True,
            check=False,
        )
        return (done.stdout or "").strip("\n")

    def _run_redis_command(self, node: int, words: Sequence[str]) -> str:
        """Send a command and format the reply. This avoids redis-py, which rewords errors and hides lost
        connections.
        """
        host, port = self.endpoints[node].host, self.endpoints[node].redis_port
        if not words:
            raise ValueError(f"expected a command, as in @{node} PING")
        if words[0].lower() in STREAMING_COMMANDS:
            raise ValueError(f"run that command in another terminal: comity cli --url {host}:{port}")
        if node not in self.running:
            raise ValueError(f"node {node} is down; type start to restart it")
        reader, reply = hiredis.Reader(encoding="utf-8", errors="backslashreplace"), False
        try:
            if node not in self.connections:
                self.connections[node] = socket.create_connection((host, port), ANSWER_TIMEOUT_S)
            self.connections[node].sendall(resp.array([resp.bulk(word.encode()) for word in words]))
            while (reply := reader.gets()) is False:
                if not (data := self.connections[node].recv(CHUNK_BYTES)):
                    raise ConnectionError("the node closed the connection")
                reader.feed(data)
        except OSError as error:
            raise ValueError(f"node {node} did not reply: {error}") from None
        finally:
            if reply is False:  # A late reply would be mistaken for the next command's.
                self._disconnect(node)
        return _format_reply(reply)

    def _disconnect(self, node: int) -> None:
        if node in self.connections:
            self.connections.pop(node).close()


def _is_ready(node: Node) -> bool:
    if not node.running:
        raise ProcessFailed(f"{node.name} exited: {' '.join(node.exit_reason())}")
    return node.ready or node.becomes_ready()


def _format_reply(reply: object) -> str:
    if isinstance(reply, list):
        items = (_format_reply(item).replace("\n", "\n   ") for item in reply)
        return "\n".join(f"{number}) {item}" for number, item in enumerate(items, 1)) or "(empty)"
    if isinstance(reply, hiredis.ReplyError):
        return f"(error) {reply}"
    return "(nil)" if reply is None else str(reply)
