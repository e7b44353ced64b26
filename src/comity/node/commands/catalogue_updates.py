"""Changes that a client asks for and the control group decides: of keyspaces, settings and functions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from comity.formats import resp
from comity.formats.versions import FIRST
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.creation import Edit
from comity.node.clients.command_info import LOG
from comity.node.clients.connection import NO_EXECUTOR, NOBODY, CommandGroup, Connection
from comity.node.clients.manager import ClientManager
from comity.node.control.metadata_group import ControlGroup
from comity.node.dispatch.admission import Admission
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import TOO_OLD


@dataclass(eq=False)
class CatalogueUpdates:
    """Has the catalogue changed for clients, and answers them when that is in force."""

    context: NodeContext
    clients: ClientManager
    directory: KeyRouter
    admission: Admission
    control: ControlGroup

    def change(
        self,
        connection: Connection,
        edit: Edit,
        what: str,
        holds: Callable[[Catalogue], bool],
        answer: bytes = resp.OK,
        since: int = FIRST,
        begun: Callable[[Catalogue], bool] | None = None,
        refused: Callable[[Catalogue], str] = lambda _: "",
        url: str = "",
        removes: bool = False,
    ) -> bytes | None:
        """Change the catalogue, unless it is so already; the client is answered when it holds. since: the
        format from which on nodes know of such things, and do not leave them out. begun: whether what may
        take long is under way. refused: why it never will hold. url: of an engine that has to answer
        first. removes: the change only removes data, so a full disk does not prevent it."""
        if self.context.format < since:
            return TOO_OLD
        if begun is None and holds(self.control.catalogue):
            return answer

        def begin(done: Callable[[bytes], None]) -> None:
            told = lambda reply: done(answer if reply == resp.OK else reply)  # noqa: E731

            def change(_: object = None) -> None:
                self.control.change(edit, what, holds, told, begun, refused)

            def failed(error: Exception) -> None:
                done(resp.error(f"ERR cannot use the external backend at {url}: nothing was done: {error}"))

            if url:
                self.context.errand(url, lambda engine: engine.inspect(), change, failed)
            else:
                change()

        return self.answer_later(connection, begin, removes)

    def answer_later(
        self, connection: Connection, begin: Callable[[Callable[[bytes], None]], None], removes: bool = False
    ) -> bytes | None:
        """Begin something, and answer the connection with what that is told."""
        refusal = self.admission.refusal(self.directory.default, write=True, removes=removes)
        if refusal is not None:
            return refusal
        connection.begin(LOG, NOBODY)
        route = self.admission.routes.by_name[connection.command.upper().encode()]
        run = CommandGroup(
            connection, NO_EXECUTOR, route, LOG, "", [[route.command.name]], self.context.now_ns
        )
        begin(lambda reply: self.clients.deliver([run], [reply]))
        return None
