"""COMITY.SCRUB: starts a scrub, or reports this node's; see `comity.node.scrub`."""

from dataclasses import dataclass

import msgspec

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand
from comity.node.scrub.scrubber import Scrubber


@dataclass(eq=False)
class ScrubCommands(Commands):
    """The handler of COMITY.SCRUB."""

    scrubber: Scrubber

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.SCRUB <START | STATUS>", 2, ADMIN_FLAGS, self._scrub, "comity", "7.0.0",
                "Start verifying the stored data of all nodes, or return this node's progress as JSON"),
        )  # fmt: skip

    def _scrub(self, connection: Connection, args: list[bytes]) -> bytes:
        action = args[1].upper()
        if action == b"STATUS":
            return resp.bulk(msgspec.json.encode(self.scrubber.status()))
        if action != b"START":
            return resp.error("ERR syntax error: use COMITY.SCRUB START or COMITY.SCRUB STATUS")
        if not self.scrubber.is_enabled:
            return resp.error("ERR this node does not scrub its data")
        self.scrubber.start(everywhere=True)
        return resp.OK
