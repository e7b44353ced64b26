"""Real peer ports on fake nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest
import uvloop

from comity.formats.frames import Message
from comity.formats.versions import SUPPORTED, Formats
from comity.node.host import Host
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.turn import Turn
from comity.replica import NEVER
from comity.server.host_loop import HostLoop
from comity.server.peers.cluster_key import ClusterKeyFile
from comity.server.peers.server import PeerPort

KEY = "0123456789abcdef0123456789abcdef"


class FakePeers:
    """A fake for a node's peer state that records the callbacks it receives."""

    def __init__(self) -> None:
        self.up: set[int] = set()
        self.received: list[tuple[int, Sequence[Message]]] = []
        self.rejections: dict[int, str] = {}
        self.waiting_frames = 0
        self.frames_by_turn: list[int] = []
        self.format = 1
        self.data_format = 0
        self.own_address = ""
        self.announced: dict[int, str] = {}
        self.rejection_reason = ""
        self.rejected: dict[int, str] = {}
        self.directories = SimpleNamespace(
            seen_without_data_ns={}, rejection=lambda *_: self.rejection_reason
        )
        self.encryption = SimpleNamespace(stated_to=lambda _: "")
        self.progress = 0
        self.shown_progress: list[int] = []

    def progress_for(self, peer: int) -> int:
        return self.progress

    def is_gateway(self, peer: int) -> bool:
        return False

    def on_handshake(
        self,
        peer: int,
        address: str,
        start_count: int,
        directory: str,
        formats: Formats,
        invitation: str = "",
        progress: int = 0,
        encryption: str = "",
    ) -> str:
        self.announced[peer] = address
        self.shown_progress.append(progress)
        return self.rejection_reason or self.format_rejection(peer, formats)

    def format_rejection(self, peer: int, formats: Formats) -> str:
        return formats.unsupported_reason(self.format, "the cluster", f"node {peer}")

    def link_up(self, peer: int, formats: Formats) -> None:
        self.up.add(peer)

    def link_down(self, peer: int, refused: bool) -> None:
        self.up.discard(peer)

    def on_handshake_rejected(self, peer: int, reason: str) -> None:
        self.rejections[peer] = reason

    def on_frame(self, peer: int, messages: Sequence[Message]) -> None:
        self.received.append((peer, messages))
        self.waiting_frames += 1

    def on_step(self, peer: int, messages: Sequence[Message]) -> None:
        self.received.append((peer, messages))

    def turn(self) -> Turn:
        self.frames_by_turn.append(self.waiting_frames)
        self.waiting_frames = 0
        return Turn()


class Driver(HostLoop):
    def execute_turn(self, turn: Turn) -> None:
        """Perform no I/O."""


class Node:
    """A listening peer port with a minimal fake I/O driver."""

    def __init__(
        self,
        number: int,
        key: str = "",
        *,
        directory: str = "",
        given: bool = False,
        address: str = "127.0.0.1:0",
        formats: Formats = SUPPORTED,
    ) -> None:
        self.peers = FakePeers()
        self.peers.own_formats = formats
        self.logged: list[tuple[str, dict[str, Any]]] = []
        config = SimpleNamespace(
            cluster="test",
            node=number,
            members=(),
            directory=directory,
            invitation="",
            bounds=NodeLimits(frame_bytes=1 << 20),
            formats=formats,
        )
        host = SimpleNamespace(
            config=config,
            start_count=1,
            peers=self.peers,
            peer_input=self.peers,
            fast_path=SimpleNamespace(on_frame=self.peers.on_step),
            context=SimpleNamespace(on_fast_path=False, now_ns=0, stemmers=None),
            deadline_ns=NEVER,
            set_time=lambda *_: None,
            has_work=lambda: self.peers.waiting_frames,
            turn=self.peers.turn,
        )
        with mock.patch("comity.server.host_loop.Worker"):
            driver = Driver(cast("Host", host), lambda event, **fields: self.logged.append((event, fields)))
        secret = ClusterKeyFile()
        secret.text, secret.is_from_settings = key, given
        self.port = PeerPort(driver, secret, "")
        self.number = number
        self.address = f"127.0.0.1:{self.port.listen(address)}"

    def add_peers(self, *others: Node) -> None:
        self.port.set_peers({other.number: other.address for other in others})

    def last_rejection(self) -> str:
        """Return the reason that this node last rejected an inbound connection, or ""."""
        return next(
            (str(f["reason"]) for event, f in reversed(self.logged) if event == "peer link refused"), ""
        )


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        made: list[Node] = []
        original = Node.__init__

        def remembered(node: Node, *given: Any, **named: Any) -> None:
            original(node, *given, **named)
            made.append(node)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Node, "__init__", remembered)
            try:
                await body()
            finally:
                for node in made:
                    node.port.shut_down()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:  # Servers use uvloop too.
        runner.run(main())
