"""A client that pipelines requests and checks their replies."""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import hiredis

from comity.formats import resp
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.workloads.connection import RespConnection

CLOSED = "the connection was closed"


class Request(NamedTuple):
    words: Sequence[object]
    on_reply: Callable[[str, Any], None] = lambda *_: None
    """Takes the outcome ("ok", "fail" or "info") and the reply. Raises `ViolationFound`."""


class RequestClient(RespConnection):
    """One connection, which moves to the next node if its own is down.

    `on_error` gets the node, the time at which the failed request was sent, and a description.
    """

    def __init__(self, cluster: Cluster, node: int, on_error: Callable[[int, int, str], None]) -> None:
        super().__init__(cluster, node)
        self.unanswered: deque[tuple[int, Request]] = deque()
        """The requests in flight, each with the time at which it was sent."""
        self.outcomes: Counter[str] = Counter()
        self._on_error = on_error

    def send(self, requests: Sequence[Request]) -> None:
        """Send a pipeline. At least one node must be running."""
        if not self.connection:
            while not self.node_is_listening:
                self.node = self.node % self.cluster.case.nodes + 1
            self.open("load:1")
        self.unanswered.extend((self.cluster.world.now_ns, request) for request in requests)
        commands = ([resp.bulk(str(word).encode()) for word in each.words] for each in requests)
        self.write(b"".join(map(resp.array, commands)))

    def received(self, connection: int, data: bytes) -> None:
        for reply in self.parse_replies(data) if connection == self.connection else ():
            if not self.unanswered:
                raise ViolationFound("order", f"a reply has no request: {reply!r:.80}", self.node)
            if isinstance(reply, hiredis.ReplyError):
                self._complete("info" if str(reply).startswith("INDETERMINATE") else "fail", reply)
            else:
                self._complete("ok", reply)

    def disconnected(self) -> None:
        self.connection = 0
        while self.unanswered:
            self._complete("info", CLOSED)

    def _complete(self, outcome: str, reply: object) -> None:
        sent_ns, request = self.unanswered.popleft()
        self.outcomes[outcome] += 1
        if outcome != "ok":
            self._on_error(self.node, sent_ns, f"{request.words[0]} failed: {reply}")
        request.on_reply(outcome, reply)
