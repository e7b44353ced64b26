"""A Redis connection for code on a simulated thread."""

from collections import deque
from collections.abc import Sequence
from typing import Any

import hiredis

from comity.formats import resp
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.threads import Event
from comity.simulator.workloads.connection import RespConnection

Command = Sequence[str | bytes | int]
REPLY_TIMEOUT_S = 10.0


def _encode(word: str | bytes | int) -> bytes:
    return word if isinstance(word, bytes) else str(word).encode()


class BlockingClient(RespConnection):
    """One connection, which is open if the node listens. `arrival` is set by each reply, and at its end.

    `delay_ns` is added to the latency in each direction.
    """

    def __init__(self, cluster: Cluster, node: int, address: str, arrival: Event, delay_ns: int = 0) -> None:
        super().__init__(cluster, node)
        self.replies: deque[Any] = deque()
        self._arrival, self._delay_ns, self._binary_reader = arrival, delay_ns, hiredis.Reader()
        if self.node_is_listening:
            self.open(address)

    def send(self, *commands: Command) -> None:
        """Send a pipeline without waiting."""
        self.send_packed(
            b"".join(resp.array([resp.bulk(_encode(word)) for word in each]) for each in commands)
        )

    def send_packed(self, data: bytes) -> None:
        """Send encoded commands without waiting."""
        self.cluster.world.after(self._delay_ns, self._write_if_open, data)

    def _write_if_open(self, data: bytes) -> None:
        if self.connection:
            self.write(data)

    def call(self, *commands: Command) -> list[Any] | None:
        """Return the replies to a pipeline, or close the connection and return None if they do not come."""
        self.send(*commands)
        while len(self.replies) < len(commands):
            self._arrival.clear()
            if not (self.connection and self._arrival.wait(REPLY_TIMEOUT_S)):
                self.close()
                return None
        return [self.replies.popleft() for _ in commands]

    def received(self, connection: int, data: bytes) -> None:
        self.cluster.world.after(self._delay_ns, self._parse, data)

    def _parse(self, data: bytes) -> None:
        self._binary_reader.feed(data)
        while (reply := self._binary_reader.gets()) is not False:
            self.replies.append(reply)
        self._arrival.set()

    def disconnected(self) -> None:
        self.connection = 0
        self._arrival.set()
