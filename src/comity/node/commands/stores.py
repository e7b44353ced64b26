"""REV.COPYING, with which comity's tools reach the keyspaces of etcd's stores."""

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand


@dataclass(eq=False)
class StoreCommands(Commands):
    """The handler of REV.COPYING."""

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("REV.COPYING", 1, f"dangerous {CLIENT_FLAGS}", self._copying, "comity", "7.0.0",
                "Let this connection's other commands reach the etcd stores that its user may use"),
        )  # fmt: skip

    def _copying(self, connection: Connection, args: list[bytes]) -> bytes:
        self.admission.access.set_copying(connection)
        return resp.OK
