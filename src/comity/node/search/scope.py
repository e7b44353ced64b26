"""Finds an index, checks that a client may use it, and lists the shards that own its keys."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from comity.keyspaces import database_swaps, indexes
from comity.keyspaces.catalogue import Catalogue
from comity.node.auth.acl import AWAITS_LEASE
from comity.node.clients.connection import Connection
from comity.node.control.index_activation import IndexActivation
from comity.node.dispatch.admission import Admission
from comity.node.groups.base import GroupHandle
from comity.node.runtime.errors import HELD
from comity.store.search.create_syntax import parse_definition
from comity.store.state.index_definition import Definition


class Rejected(Exception):
    """Ends an attempt with an error reply. After `HELD`, the command is tried again."""

    def __init__(self, reply: bytes) -> None:
        self.reply = reply


def error_of(text: str) -> Rejected:
    """Return the exception for the error ERR with this text."""
    return Rejected(f"-ERR {text}\r\n".encode(errors="backslashreplace"))


def prefixes_used_by(catalogue: Catalogue, database: int, args: list[bytes]) -> tuple[bytes, ...]:
    """Return the prefixes of the index that an FT.* command creates or names, if there is one."""
    if args[0].upper() == b"FT.CREATE":
        return parse_definition(0, args).prefixes
    found = indexes.find(catalogue, database, args[1]) if args[1:] else None
    return found.prefixes if found else ()


class Shard(NamedTuple):
    """A group that owns keys of an index."""

    number: int
    skipped_prefixes: tuple[bytes, ...]
    """Those of the keyspaces that have taken keys from it. A replica may still hold those keys."""
    ignores_locks: bool = False
    """Set by the runner for a read that need not wait for prepared transactions any longer."""


class Scope(NamedTuple):
    """An index with its shards. Answers that were given for equal scopes can be combined."""

    definition: Definition
    shards: tuple[Shard, ...]


@dataclass(eq=False)
class Scopes:
    """Answers from this node's copy of the catalogue. Its checks raise `Rejected`."""

    admission: Admission
    activation: IndexActivation

    def definition_of(self, connection: Connection, args: list[bytes]) -> Definition:
        """Return the index that a command names, if the client may use it."""
        catalogue, database = self.activation.metadata.catalogue, connection.database
        if not self.activation.router.ready or database in database_swaps.held_databases(catalogue):
            raise Rejected(HELD)
        if (definition := indexes.find(catalogue, database, args[1])) is None:
            raise error_of(indexes.UNKNOWN_INDEX)
        self.check_permission(connection, args, definition)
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
        definition = indexes.find(self.activation.metadata.catalogue, database, name)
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
