"""Finds an index, checks that a client may use it, and lists the shards that own its keys."""

from dataclasses import dataclass
from typing import NamedTuple

from comity.formats import resp
from comity.keyspaces import database_swaps, indexes
from comity.keyspaces.catalogue import Catalogue
from comity.node.auth.acl import AWAITS_LEASE
from comity.node.clients.connection import Connection
from comity.node.control.index_activation import IndexActivation
from comity.node.control.index_expiry import IndexExpiry
from comity.node.dispatch.admission import Admission
from comity.node.groups.base import GroupHandle
from comity.node.runtime.errors import HELD
from comity.store.compat import replies
from comity.store.search.create_syntax import parse_definition
from comity.store.search.options import shown
from comity.store.search.pages import Reading
from comity.store.state.index_definition import Definition

UNKNOWN_TO_DROP = b"-Unknown Index name\r\n"
_FIRST = slice(1, 2)
_NAMES = {b"FT.ALIASADD": slice(2, 3), b"FT.ALIASUPDATE": slice(1, 3), b"FT.CURSOR": slice(2, 3)}
"""The arguments that name indexes, where that is not just the first."""


class Rejected(Exception):
    """Ends an attempt with an error reply. After `HELD`, the command is tried again."""

    def __init__(self, reply: bytes) -> None:
        self.reply = reply


def error_of(text: str) -> Rejected:
    """Return the exception for the error ERR with this text."""
    return Rejected(f"-ERR {text}\r\n".encode(errors="backslashreplace"))


def prefixes_used_by(catalogue: Catalogue, database: int, args: list[bytes]) -> tuple[bytes, ...]:
    """Return the prefixes of the indexes that an FT.* command creates or names."""
    if args[0].upper() == b"FT.CREATE":
        hidden = indexes.find_alias(catalogue, database, args[1])
        return parse_definition(0, args).prefixes + (hidden.prefixes if hidden else ())
    found = [indexes.resolve(catalogue, database, name) for name in args[_NAMES.get(args[0].upper(), _FIRST)]]
    return tuple(prefix for each in filter(None, found) for prefix in each.prefixes)


def unknown_index(args: list[bytes]) -> Rejected:
    """Return the error for a command whose index does not exist. Clients compare it with Redis's text."""
    command = args[0].upper()
    if command in (b"FT.SEARCH", b"FT.AGGREGATE"):
        return Rejected(replies.error(b"No such index %b" % shown(args[1])))
    return Rejected(UNKNOWN_TO_DROP if command == b"FT.DROPINDEX" else resp.error(indexes.UNKNOWN_INDEX))


class Shard(NamedTuple):
    """A group that owns keys of an index."""

    number: int
    skipped_prefixes: tuple[bytes, ...]
    """Those of the keyspaces that have taken keys from it. A replica may still hold those keys."""
    ignores_locks: bool = False
    """Set by the runner for a read that need not wait for prepared transactions any longer."""
    reading: Reading | None = None
    """Set by `Instant` for the reads of one query."""


class Scope(NamedTuple):
    """An index with its shards. Answers that were given for equal scopes can be combined."""

    definition: Definition
    shards: tuple[Shard, ...]


@dataclass(eq=False)
class Scopes:
    """Answers from this node's copy of the catalogue. Its checks raise `Rejected`."""

    admission: Admission
    activation: IndexActivation
    expiry: IndexExpiry

    def check_available(self, database: int) -> None:
        """Hold a command while it is unknown which indexes a database has."""
        held = database_swaps.held_databases(self.activation.metadata.catalogue)
        if not self.activation.router.ready or database in held:
            raise Rejected(HELD)

    def definition_of(self, connection: Connection, args: list[bytes]) -> Definition:
        """Return the index that a command names, if the client may use it. That counts as a use."""
        catalogue, database = self.activation.metadata.catalogue, connection.database
        self.check_available(database)
        if (definition := indexes.resolve(catalogue, database, args[1])) is None:
            raise unknown_index(args)
        self.check_permission(connection, args, definition)
        if not connection.is_internal:
            self.expiry.record_use(definition.number)
        return definition

    def find(self, connection: Connection, args: list[bytes]) -> Scope:
        """Return the `definition_of` a command's index, with its shards."""
        definition = self.definition_of(connection, args)
        table = self.activation.router.tables[connection.database]
        taken = tuple(
            start
            for start in sorted(name + b":" for name in table.owners)
            if start.startswith(definition.prefixes)
        )
        unnamed = table.default_owner.groups if taken else ()
        shards = [
            Shard(group.number, taken if group in unnamed else ())
            for group in self.groups_of(connection.database, definition)
            if self.activation.gives(group.number, definition)
        ]
        return Scope(definition, tuple(shards))

    def known_groups(self, database: int, name: bytes) -> list[GroupHandle]:
        """Return the unchecked `groups_of` an index, or none if this node does not know it."""
        definition = indexes.resolve(self.activation.metadata.catalogue, database, name)
        return self._routes(database, definition) if definition else []

    def _routes(self, database: int, definition: Definition) -> list[GroupHandle]:
        table = self.activation.router.tables[database]
        found = [group for prefix in definition.prefixes for group in table.groups_of_prefix(prefix)]
        return list(dict.fromkeys(found))

    def groups_of(self, database: int, definition: Definition) -> list[GroupHandle]:
        """Return the groups to which keys with the prefixes of an index may be routed."""
        router, groups = self.activation.router, self._routes(database, definition)
        for group in groups:
            if group is router.migrating_placeholder:
                raise Rejected(HELD)
            if group is router.unknown_placeholder or group.number in router.unsupported:
                raise Rejected(self.admission.rejection(group, write=False) or HELD)
            if not indexes.can_be_indexed(group.protocol):
                raise error_of(
                    indexes.unsupported_mode_text(definition, group.keyspace_name, group.protocol.name)
                )
        return groups

    def check_permission(self, connection: Connection, args: list[bytes], definition: Definition) -> None:
        """Check a command's ACLs and the write state, which may have changed while it was running."""
        if not connection.login.needs_acl_check:
            return
        control, rights = self.admission.access, connection.login.permissions
        info = self.admission.command_index.by_name[args[0].upper()]
        denied = control.denial(connection, info, args)
        if denied is None and rights is not None:
            denied = rights.index_denial(info.command, args, connection.database, definition.prefixes)
        if denied is AWAITS_LEASE:
            raise Rejected(HELD)
        if denied is not None:
            raise Rejected(control.reject(connection, info, args, denied, "toplevel"))
