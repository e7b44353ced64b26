"""The attacker threads: one per port, plus a malicious member that has the cluster key."""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress

from tests.attacks.fuzz import admin_port, peer_port, redis_port
from tests.support.real_nodes import NodeProcess

from comity.formats.errors import FrameError
from comity.formats.handshake import Hello
from comity.formats.versions import SUPPORTED
from comity.replica import SeededRng

PORTS = {"redis": ("redis",), "peer": ("stranger", "member"), "admin": ("admin",)}
"""The kinds of attacker for each port."""
RESPONSE_TIMEOUT_S = 0.05
"""How long an attacker waits for a response before it disconnects."""
STATE_REFRESH_S = 0.5
PAUSE_S = 0.002


class Attacker(threading.Thread):
    """A thread that sends one fuzzed conversation per connection to each node in turn, until `over`
    is set.
    """

    def __init__(
        self,
        port: Callable[[NodeProcess], int],
        conversations: Iterator[list[bytes]],
        nodes: Sequence[NodeProcess],
    ) -> None:
        super().__init__(daemon=True)
        self.nodes = tuple(nodes)
        self.port = port
        self.conversations = conversations
        self.count = 0
        self.over = threading.Event()

    def run(self) -> None:
        while not self.over.is_set():
            self.attack(self.nodes[self.count % len(self.nodes)])
            self.count += 1

    def attack(self, node: NodeProcess) -> None:
        """Send the next conversation to the node, read any response briefly, and disconnect."""
        pieces = next(self.conversations)
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port(node)), 5) as link:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            link.settimeout(RESPONSE_TIMEOUT_S)
            for piece in pieces:
                link.sendall(piece)
            link.shutdown(socket.SHUT_WR)
            while link.recv(1 << 16):
                pass


class Member(Attacker):
    """An attacker that has the cluster key and impersonates the last node, which keeps running."""

    def __init__(
        self, seed: int, nodes: Sequence[NodeProcess], keyspaces: Sequence[tuple[str, int, str]]
    ) -> None:
        super().__init__(lambda node: node.peer, iter(()), nodes[:-1])
        self.sender = nodes[-1]
        self.forger = peer_port.FrameForger(SeededRng(seed, "member"), keyspaces)
        self.links: dict[int, socket.socket] = {}
        self.numbers: peer_port.Numbers = {}
        self.next_refresh_s = 0.0

    def attack(self, node: NodeProcess) -> None:
        """Send a batch of fuzzed frames to the node, reconnecting if the previous connection was closed."""
        if time.monotonic() >= self.next_refresh_s:
            if status := node.status():
                self.numbers = peer_port.numbers_of(status)
            self.next_refresh_s = time.monotonic() + STATE_REFRESH_S
        frames = self.forger.frames(self.numbers)
        try:
            if node.number not in self.links:
                self.links[node.number] = peer_port.introduce(
                    node.peer, hello_of(self.sender), key_of(self.sender)
                )
            self.links[node.number].sendall(frames)
        except OSError, FrameError:
            if node.number in self.links:
                self.links.pop(node.number).close()
        time.sleep(PAUSE_S)


def hello_of(node: NodeProcess) -> Hello:
    """Return a handshake that matches the identity of the running node."""
    status = node.status() or {"incarnation": 0}
    return Hello(
        cluster="comity",
        node=node.number,
        incarnation=status["incarnation"],
        peer=f"127.0.0.1:{node.peer}",
        redis=f"127.0.0.1:{node.port}",
        directory=json.loads((node.data / "identity.json").read_text())["name"],
        nonce=b"n" * 16,
        formats=SUPPORTED,
        progress=1 << 40,  # With less than the node has announced, it would be refused as an old copy.
    )


def key_of(node: NodeProcess) -> bytes:
    """Return the cluster key from the node's data directory."""
    return (node.data / "cluster.key").read_bytes().strip()


def attackers(
    kinds: Sequence[str], seed: int, nodes: Sequence[NodeProcess], keyspaces: Sequence[tuple[str, int, str]]
) -> Mapping[str, Attacker]:
    """Return an unstarted attacker for each of `kinds`."""
    found = {
        "redis": Attacker(lambda node: node.port, redis_port.conversations(seed), nodes),
        "stranger": Attacker(
            lambda node: node.peer, peer_port.unauthenticated_conversations(seed, len(nodes)), nodes
        ),
        "admin": Attacker(lambda node: node.admin, admin_port.conversations(seed), nodes),
        "member": Member(seed, nodes, keyspaces),
    }
    return {kind: found[kind] for kind in kinds}
