"""COMITY.FINALIZE: the last step of a rolling upgrade."""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.commands.catalogue_updates import CatalogueUpdates
from comity.node.control.cluster_version import ClusterVersion
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand


@dataclass(eq=False)
class UpgradeCommands(Commands):
    """The handler that raises the cluster format version to the newest that this node supports."""

    updates: CatalogueUpdates
    cluster_version: ClusterVersion

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.FINALIZE", 1, ADMIN_FLAGS, self._finalize, "comity", "7.0.0",
                "Finalize a rolling upgrade, and return the new cluster format version"),
        )  # fmt: skip

    def _finalize(self, connection: Connection, args: list[bytes]) -> bytes | None:
        newest = self.cluster_version.newest_format
        return self.updates.change(
            connection,
            self.cluster_version.finalized_catalogue,
            f"format {newest}",
            lambda catalogue: catalogue.format >= newest,
            resp.integer(newest),
        )
