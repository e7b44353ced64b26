"""COMITY.DESTRUCTIVE: lists the recorded flushes, swaps of databases and drops of keyspaces."""

from dataclasses import dataclass

import msgspec

from comity.formats import resp
from comity.keyspaces.destructive_events import log_of
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand


@dataclass(eq=False)
class DestructiveCommands(Commands):
    """The handler of COMITY.DESTRUCTIVE."""

    metadata: MetadataGroup

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.DESTRUCTIVE", 1, ADMIN_FLAGS, self._list, "comity", "7.0.0",
                "List the recent flushes, database swaps and keyspace drops as JSON"),
        )  # fmt: skip

    def _list(self, connection: Connection, args: list[bytes]) -> bytes:
        return resp.bulk(msgspec.json.encode(log_of(self.metadata.catalogue).events))
