"""Relays in front of the nodes' peer ports: a network that any user can part."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser
from comity.formats.handshake import HANDSHAKE_BYTES, decode_hello

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 16
TIMEOUT_S = 10.0
LOOK_S = 0.1


class PartitionProxy:
    """Passes on what nodes send each other. ports: where each node listens for its peers."""

    def __init__(self, ports: Mapping[int, int]) -> None:
        self.cut: set[int] = set()
        """What these nodes send, or are sent, is lost, and neither end is told."""
        self._listeners = {node: socket.create_server((HOST, 0)) for node in ports}
        for node, port in ports.items():
            threading.Thread(target=self._accept, args=(node, port), daemon=True).start()

    def port(self, node: int) -> int:
        """Where the others have to dial this node."""
        return int(self._listeners[node].getsockname()[1])

    def close(self) -> None:
        """Take no more connections. Those that are open end with their nodes."""
        for listener in self._listeners.values():
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, node: int, port: int) -> None:
        with suppress(OSError):
            while True:
                dialler, _ = self._listeners[node].accept()
                threading.Thread(target=self._relay, args=(dialler, node, port), daemon=True).start()

    def _relay(self, dialler: socket.socket, node: int, port: int) -> None:
        with dialler, suppress(OSError, FrameError), socket.create_connection((HOST, port)) as dialled:
            other = {dialler: dialled, dialled: dialler}
            for end in other:
                end.settimeout(TIMEOUT_S)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # A hello is written in one piece; should it come in two, the node dials again.
            frames = FrameParser(HANDSHAKE_BYTES).feed(dialler.recv(HANDSHAKE_BYTES, socket.MSG_PEEK))
            if not frames:
                return
            nodes, torn = {node, decode_hello(frames[0]).node}, False
            # A stream that has lost bytes is of no use, so it is closed once the cable is back.
            while not torn or nodes & self.cut:
                for end in select.select(list(other), [], [], LOOK_S)[0]:
                    if not (data := end.recv(CHUNK_BYTES)):
                        return
                    torn = torn or bool(nodes & self.cut)
                    if not torn:
                        other[end].sendall(data)
