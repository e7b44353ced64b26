"""A client of the crowd workload. It notices if it gets the rights or the RESP version of its neighbours."""

from __future__ import annotations

from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Operation
from comity.simulator.workloads.clients import Request, SimulatedClient, encode_command

FORBIDDEN = "forbidden"
"""The operation kind of a SET that the client's user may not run."""
_RESP3_NULL = b"_\r\n"


class CrowdClient(SimulatedClient):
    """A `SimulatedClient` that logs in as `Client.user`, if that is set."""

    def open(self, client_address: str) -> None:
        super().open(client_address)
        if self.plan.user:
            login = Operation(at_ms=0, client=self.plan.number, kind="login", key="")
            self.send(Request(login, -1, [encode_command("AUTH", self.plan.user, "any")]))

    def _start(self, operation: Operation) -> None:
        if operation.kind == FORBIDDEN:
            self.send(Request(operation, -1, [encode_command("SET", operation.key, operation.value)]))
        else:
            super()._start(operation)

    def _timed_out(self, connection: int, request: Request) -> None:
        """Keep waiting, so that the `liveness` check finds a request that a node has forgotten."""

    def received(self, connection: int, data: bytes) -> None:
        if data == _RESP3_NULL and self.plan.protocol == 2:
            raise ViolationFound(
                "reply", f"client {self.plan.number} uses RESP2, but got {data!r}", self.node
            )
        super().received(connection, data)

    def _on_complete(self, request: Request) -> None:
        operation, is_ok = request.operation, request.replies == ["OK"]
        if operation.kind == FORBIDDEN and is_ok:
            raise ViolationFound("reply", f"user {self.plan.user} has written {operation.key}", self.node)
        if operation.kind == "login" and not is_ok:
            self.close()
        super()._on_complete(request)
