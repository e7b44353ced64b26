"""COMITY.FINALIZE: the last step of a rolling upgrade, and the ways to put it off."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.upgrades import restarted, state_of
from comity.node.clients.connection import Connection
from comity.node.commands.catalogue_updates import CatalogueUpdates
from comity.node.control.cluster_version import ClusterVersion
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand

_HOLD_AFTER = {b"HOLD": True, b"RESUME": False, b"POSTPONE": None}


@dataclass(eq=False)
class UpgradeCommands(Commands):
    """The handler that raises the cluster format version to the newest that this node supports."""

    updates: CatalogueUpdates
    cluster_version: ClusterVersion

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.FINALIZE [HOLD|RESUME|POSTPONE]", -1, ADMIN_FLAGS, self._finalize, "comity",
                "7.0.0", "Finalize a rolling upgrade and return the new format version, or put that off"),
        )  # fmt: skip

    def _put_off(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Begin the upgrade's running time anew, and set, end or keep its hold."""
        if len(args) != 2 or (verb := args[1].upper()) not in _HOLD_AFTER:
            return resp.error("ERR syntax error")
        if self.context.is_disposable:
            return resp.error("ERR nothing was changed: with --backend, an upgrade never finalizes itself")
        edit = partial(restarted, newest_format=self.cluster_version.newest_format, is_held=_HOLD_AFTER[verb])
        version = self.updates.control.version

        def holds(catalogue: Catalogue) -> bool:
            return state_of(catalogue).restarted_at > version

        # With `begun`, the reply waits for this very change, and not only for one like it.
        what = "the change of the upgrade"
        return self.updates.change(connection, edit, what, holds, begun=lambda _: False, removes=True)

    def _finalize(self, connection: Connection, args: list[bytes]) -> bytes | None:
        if len(args) > 1:
            return self._put_off(connection, args)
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

        def find_stores(done: Callable[[bytes], None]) -> None:
            def on_found(error: bytes) -> None:
                if error:
                    reason = error[1:-2].decode(errors="replace")
                    done(resp.error(f"ERR nothing was finalized: cannot look for etcd stores: {reason}"))
                else:
                    self.updates.propose(edit, what, holds, done, answer)

            self.cluster_version.stores.refresh(self.updates.control.catalogue, on_found)

        if self.context.is_disposable:
            return self.updates.answer_later(connection, begin_in_backend)
        catalogue = self.updates.control.catalogue
        if self.cluster_version.stores.may_exist(catalogue) and not holds(catalogue):
            return self.updates.answer_later(connection, find_stores)
        return self.updates.change(connection, edit, what, holds, answer)
