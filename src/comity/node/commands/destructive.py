"""COMITY.DESTRUCTIVE: lists the recorded flushes, swaps of databases and drops of keyspaces."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_DESTRUCTIVE_EVENTS
from comity.keyspaces.destructive_events import log_of
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand
from comity.node.runtime.errors import FORMAT_TOO_OLD


@dataclass(eq=False)
class DestructiveCommands(Commands):
    """The handler of COMITY.DESTRUCTIVE."""

    metadata: MetadataGroup

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.DESTRUCTIVE", 1, ADMIN_FLAGS, self._list, "comity", "7.0.0",
                "List the recent flushes, database swaps and keyspace drops as JSON",
                min_format=WITH_DESTRUCTIVE_EVENTS),
        )  # fmt: skip

    def _list(self, connection: Connection, args: list[bytes]) -> bytes:
        if self.context.format < WITH_DESTRUCTIVE_EVENTS:
            return FORMAT_TOO_OLD
        return resp.bulk(msgspec.json.encode(log_of(self.metadata.catalogue).events))
