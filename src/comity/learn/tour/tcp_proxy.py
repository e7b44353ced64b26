"""TCP proxies for the nodes' peer ports, which simulate network partitions without root."""

import select
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser
from comity.formats.handshake import MAX_HANDSHAKE_BYTES, decode_hello

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 16
TIMEOUT_S = 10.0
POLL_S = 0.1


class PartitionProxy:
    """Forwards traffic between nodes. `ports` maps each node ID to its real peer port."""

    def __init__(self, ports: Mapping[int, int]) -> None:
        self.partitioned_nodes: set[int] = set()
        """The partitioned nodes. Traffic to or from them is silently dropped."""
        self._listeners = {node: socket.create_server((HOST, 0)) for node in ports}
        for node, port in ports.items():
            threading.Thread(target=self._accept, args=(node, port), daemon=True).start()

    def port(self, node: int) -> int:
        """Return the proxy port through which peers connect to this node."""
        return int(self._listeners[node].getsockname()[1])

    def close(self) -> None:
        """Stop accepting connections. Open connections close when their nodes exit."""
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
            # The handshake is sent in one write. If it arrives split, close, and the node reconnects.
            frames = FrameParser(MAX_HANDSHAKE_BYTES).feed(dialler.recv(MAX_HANDSHAKE_BYTES, socket.MSG_PEEK))
            if not frames:
                return
            nodes, torn = {node, decode_hello(frames[0]).node}, False
            # A stream that has dropped bytes is corrupt, so close it once the partition heals.
            while not torn or nodes & self.partitioned_nodes:
                for end in select.select(list(other), [], [], POLL_S)[0]:
                    if not (data := end.recv(CHUNK_BYTES)):
                        return
                    torn = torn or bool(nodes & self.partitioned_nodes)
                    if not torn:
                        other[end].sendall(data)
