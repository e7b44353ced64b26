"""COMITY.FINALIZE: the last step of a rolling upgrade."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from comity.formats import resp
from comity.keyspaces.catalogue import Catalogue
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
        newest, edit = self.cluster_version.newest_format, self.cluster_version.finalized_catalogue
        what, answer = f"format {newest}", resp.integer(newest)

        def holds(catalogue: Catalogue) -> bool:
            return catalogue.format >= newest

        def begin_in_backend(done: Callable[[bytes], None]) -> None:
            def on_changed(reply: bytes) -> None:
                done(answer if reply == resp.OK else reply)

            self.cluster_version.shared.raise_to(
                newest,
                lambda: self.updates.control.change(edit, what, holds, on_changed),
                lambda error: done(
                    resp.error(f"INDETERMINATE the upgrade may have been finalized: {error}; try again")
                ),
            )

        if self.context.is_disposable:
            return self.updates.answer_later(connection, begin_in_backend)
        return self.updates.change(connection, edit, what, holds, answer)
