"""Applies a client's changes of indexes and aliases to the catalogue."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.keyspaces.catalogue import Catalogue, KeyspaceError
from comity.keyspaces.creation import Edit
from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.catalogue_lease import CatalogueLease
from comity.node.dispatch.local import Commands
from comity.node.runtime.errors import CONTENDED, HELD
from comity.node.search.scope import Rejected
from comity.store.compat import replies
from comity.store.errors import CommandError


@dataclass(eq=False)
class Editor(Commands):
    """After a conflict, an edit is applied to a newer catalogue. So it makes its own checks, and may raise
    `Rejected` or `CommandError`.
    """

    metadata: MetadataGroup
    lease: CatalogueLease

    def answer(
        self, connection: Connection, args: list[bytes], edit: Edit, what: str, *, removes: bool = False
    ) -> bytes | None:
        """Handle a command that consists of one edit. `what` names it in the error for a timeout."""
        if not self.router.ready:
            return HELD
        if rejection := self.admission.rejection_ignoring_scripts(self.router.default, True, removes=removes):
            return rejection

        def pinned(catalogue: Catalogue) -> Catalogue:
            if connection.login.has_lost_pin():
                raise KeyspaceError("the database was swapped or dropped")
            return edit(catalogue)

        self.change(pinned, what, partial(self._deliver, self.clients.reply_later(connection, args)))
        return None

    def change(self, edit: Edit, what: str, done: Callable[[bytes], None]) -> None:
        """Edit the catalogue, and pass the reply to `done` once no node can use the earlier indexes. Only the
        commit of this very edit counts, so that one of two clients that create the same index gets an error.
        """
        rejection = b""

        def guarded(catalogue: Catalogue) -> Catalogue:
            nonlocal rejection
            try:
                return edit(catalogue)
            except Rejected as rejected:
                rejection = rejected.reply
            except CommandError as error:
                rejection = replies.error(error.text)
            raise KeyspaceError

        def on_result(reply: bytes) -> None:
            reply = rejection or (HELD if reply == CONTENDED else reply)
            self.lease.after_expiry(self.context.now_ns, partial(done, reply))

        self.metadata.change(guarded, what, lambda _: True, on_result, has_started=lambda _: False)

    def _deliver(self, request: ClientRequest, reply: bytes) -> None:
        if reply == HELD:
            self.clients.requeue_rest(request, request.commands, park=True)
        else:
            self.clients.deliver([request], [reply])
