"""Who attacks: one thread a port, and one more that has the cluster's key."""

from __future__ import annotations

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
"""Who attacks each port."""
ANSWER_S = 0.05
"""How long an attacker listens: then it goes, whether the answer was complete or not."""
NUMBERS_S = 0.5
PAUSE_S = 0.002


class Attacker(threading.Thread):
    """Has one conversation after the other, with one node after the other, until `over`."""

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
        """Say what comes next, hear a little, go."""
        pieces = next(self.conversations)
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port(node)), 5) as link:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            link.settimeout(ANSWER_S)
            for piece in pieces:
                link.sendall(piece)
            link.shutdown(socket.SHUT_WR)
            while link.recv(1 << 16):
                pass


class Member(Attacker):
    """Has the key, and speaks in the name of the last node, which runs, to the others."""

    def __init__(
        self, seed: int, nodes: Sequence[NodeProcess], keyspaces: Sequence[tuple[str, int, str]]
    ) -> None:
        super().__init__(lambda node: node.peer, iter(()), nodes[:-1])
        self.sender = nodes[-1]
        self.lies = peer_port.Lies(SeededRng(seed, "member"), keyspaces)
        self.links: dict[int, socket.socket] = {}
        self.numbers: peer_port.Numbers = {}
        self.numbers_due_s = 0.0

    def attack(self, node: NodeProcess) -> None:
        """Some frames on one link, which is made again where it was refused."""
        if time.monotonic() >= self.numbers_due_s:
            if status := node.status():
                self.numbers = peer_port.numbers_of(status)
            self.numbers_due_s = time.monotonic() + NUMBERS_S
        frames = self.lies.frames(self.numbers)
        try:
            if node.number not in self.links:
                self.links[node.number] = peer_port.introduce(
                    node.peer, hello_of(self.sender), key_of(self.sender)
                )
            self.links[node.number].sendall(frames)
        except (OSError, FrameError):
            if node.number in self.links:
                self.links.pop(node.number).close()
        time.sleep(PAUSE_S)


def hello_of(node: NodeProcess) -> Hello:
    """What a node that runs says of itself."""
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
    )


def key_of(node: NodeProcess) -> bytes:
    """The cluster's, as that node keeps it."""
    return (node.data / "cluster.key").read_bytes().strip()


def attackers(
    kinds: Sequence[str], seed: int, nodes: Sequence[NodeProcess], keyspaces: Sequence[tuple[str, int, str]]
) -> Mapping[str, Attacker]:
    """Those asked for, not started."""
    found = {
        "redis": Attacker(lambda node: node.port, redis_port.conversations(seed), nodes),
        "stranger": Attacker(lambda node: node.peer, peer_port.strangers(seed, len(nodes)), nodes),
        "admin": Attacker(lambda node: node.admin, admin_port.conversations(seed), nodes),
        "member": Member(seed, nodes, keyspaces),
    }
    return {kind: found[kind] for kind in kinds}
