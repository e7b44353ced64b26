"""Client-requested changes to the catalogue (keyspaces, settings, users, functions) in the metadata group."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.creation import Edit
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.admission import Admission
from comity.node.dispatch.catalogue_lease import PATIENCE_NS, CatalogueLease
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import FORMAT_TOO_OLD


@dataclass(eq=False)
class CatalogueUpdates:
    """A helper that proposes catalogue edits for clients, and replies once an edit has taken effect."""

    context: NodeContext
    clients: ClientManager
    router: KeyRouter
    admission: Admission
    control: MetadataGroup
    """The metadata group, which stores the catalogue."""
    lease: CatalogueLease

    def change(
        self,
        connection: Connection,
        edit: Edit,
        what: str,
        holds: Callable[[Catalogue], bool],
        answer: bytes = resp.OK,
        since: int = 0,
        begun: Callable[[Catalogue], bool] | None = None,
        refused: Callable[[Catalogue], str] = lambda _: "",
        url: str = "",
        removes: bool = False,
        on_success: Callable[[], None] = lambda: None,
    ) -> bytes | None:
        """Apply `edit` to the catalogue, and send `answer` to the client once the predicate `holds` is true
        of the catalogue.

        Return the reply if it is known at once, and otherwise None. `what` names the change in error
        messages. `since` is the cluster format version that the change needs; older nodes would drop the new
        fields. For a slow change, `begun` reports that it has durably started and `refused` returns why it
        failed. `url` is an external backend that must be reachable first. `removes` means that the change
        only removes data, so a full disk does not prevent it. `on_success` is called once the change holds.
        """
        if self.context.format < since:
            return FORMAT_TOO_OLD
        if begun is None and holds(self.control.catalogue):
            on_success()
            return answer
        # After a long wait for the lease, the change still needs time to take effect.
        waited_ns = min(self.lease.waited_ns, PATIENCE_NS)

        def begin(done: Callable[[bytes], None]) -> None:
            """Check the external backend, if there is one, and then propose the edit."""

            def on_result(reply: bytes) -> None:
                if reply == resp.OK:
                    on_success()
                    self.lease.after_expiry(self.context.now_ns, partial(done, answer))
                else:
                    done(reply)

            def change(_: object = None) -> None:
                self.control.change(edit, what, holds, on_result, begun, refused, waited_ns)

            def failed(error: Exception) -> None:
                done(resp.error(f"ERR cannot use the external backend at {url}: nothing was done: {error}"))

            if url:
                self.context.call_engine(url, lambda engine: engine.inspect(), change, failed)
            else:
                change()

        return self.answer_later(connection, begin, removes)

    def propose(
        self,
        edit: Edit,
        what: str,
        holds: Callable[[Catalogue], bool],
        done: Callable[[bytes], None],
        answer: bytes = resp.OK,
    ) -> None:
        """Like `change`, for a command that `answer_later` has begun. `done` gets the reply."""

        def on_result(reply: bytes) -> None:
            if reply == resp.OK:
                self.lease.after_expiry(self.context.now_ns, partial(done, answer))
            else:
                done(reply)

        self.control.change(edit, what, holds, on_result)

    def answer_later(
        self, connection: Connection, begin: Callable[[Callable[[bytes], None]], None], removes: bool = False
    ) -> bytes | None:
        """Start a command whose reply comes later: call `begin` with a callback that delivers it, and return
        None.

        If the metadata group admits no writes now, return the error instead.
        """
        rejection = self.admission.rejection_ignoring_scripts(
            self.router.default, write=True, removes=removes
        )
        if rejection is not None:
            return rejection
        # The other arguments may be secrets.
        words = [connection.last_command.upper().encode(), *filter(None, [connection.last_subcommand])]
        request = self.clients.reply_later(connection, words)
        begin(lambda reply: self.clients.deliver([request], [reply]))
        return None
