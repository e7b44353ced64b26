"""KEYSPACE RESERVE: gives a keyspace to an etcd store; see `comity.security.reserved`."""

from collections.abc import Callable
from dataclasses import dataclass

from comity.formats import resp
from comity.formats.phrases import HOLDS_OTHER_KEYS
from comity.formats.versions import WITH_GUARDED_STORES
from comity.keyspaces import creation, spared, stores
from comity.keyspaces.catalogue import Catalogue, KeyspaceError
from comity.node.clients.connection import Connection
from comity.node.commands.catalogue_updates import CatalogueUpdates
from comity.node.commands.keyspaces.args import parse_name
from comity.node.control.store_survey import Contents, survey


@dataclass(eq=False)
class Reservation:
    """The handler of KEYSPACE RESERVE, which a front sends when it finds its keyspace unreserved."""

    updates: CatalogueUpdates

    def reserve(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Reserve a keyspace, unless that would hide an application's keys. Raise `KeyspaceError`."""
        name, updates = parse_name(args), self.updates

        def holds(catalogue: Catalogue) -> bool:
            return spared.mark_of(catalogue, name) == spared.RESERVED

        def edit(catalogue: Catalogue) -> Catalogue:
            if not (holds(catalogue) or stores.may_be_store(catalogue, name)):
                raise KeyspaceError(f"there is no raft keyspace '{name}' that is spared from all flushes")
            return spared.with_mark(catalogue, name, spared.RESERVED)

        def begin(done: Callable[[bytes], None]) -> None:
            def on_surveyed(found: Contents | bytes) -> None:
                if isinstance(found, bytes):
                    done(found)
                elif found.other_keys:
                    done(resp.error(f"ERR the keyspace '{name}' {HOLDS_OTHER_KEYS}: rename or delete them"))
                else:
                    updates.propose(edit, f"the reservation of keyspace '{name}'", holds, done)

            survey(updates.router, name, on_surveyed)

        if updates.context.format < WITH_GUARDED_STORES:
            raise KeyspaceError(spared.NEEDS_UPGRADE)
        if holds(updates.control.catalogue):
            return resp.OK
        if creation.is_unfinished(updates.control.catalogue, name):
            return resp.error(f"TRYAGAIN keyspace '{name}' is being created: nothing was done; try again")
        edit(updates.control.catalogue)
        return updates.answer_later(connection, begin)
