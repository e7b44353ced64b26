"""The handlers of FT.CREATE, FT.SEARCH, FT.INFO, FT._LIST and FT.DROPINDEX."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.formats.keyspace_names import key_prefix
from comity.formats.versions import WITH_SEARCH
from comity.keyspaces import indexes
from comity.keyspaces.catalogue import Catalogue, KeyspaceError
from comity.keyspaces.creation import Edit
from comity.keyspaces.database_swaps import held_databases
from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.destructive import DROP_WITH_DOCUMENTS, DestructiveRecorder, Target
from comity.node.dispatch.local import Commands, Handler, NodeCommand
from comity.node.runtime.errors import HELD
from comity.node.search import steps
from comity.node.search.runner import Run, Runner
from comity.node.search.scope import Rejected, Scope, error_of
from comity.store.compat.arguments import syntax_error
from comity.store.search.create_syntax import parse_definition
from comity.store.search.search_syntax import timeout_ms_of
from comity.store.state.index_definition import Definition

FLAGS = "noscript no_multi"
PARTLY_DELETED = (
    b"-INDETERMINATE some documents may have been deleted, and the index may remain; repeat the command. It "
    b"failed with: %b"
)
INDEX_HAS_LEFT = (
    b"-INDETERMINATE some documents may have been deleted, and then the index was dropped or its database "
    b"swapped; do not repeat the command until FT.INFO shows that the name still means this index\r\n"
)


@dataclass(eq=False)
class SearchCommands(Commands):
    """The FT.* commands. None can be part of a transaction or a script: definitions are the cluster's
    metadata, and the results of a vector search can differ between processors.
    """

    metadata: MetadataGroup
    runner: Runner
    recorder: DestructiveRecorder

    def __post_init__(self) -> None:
        self.scopes, self.lease = self.runner.scopes, self.runner.lease
        declare = partial(NodeCommand, min_format=WITH_SEARCH)
        self.declare(
            declare("FT.CREATE index [ON {HASH|JSON}] [PREFIX count prefix...] [option]... SCHEMA field...",
                -2, f"write denyoom {FLAGS}", _replying(self._create), "search", "7.0.0",
                "Create a search index, and index the existing keys in the background"),
            declare("FT.SEARCH index query [option]...", -3, f"readonly {FLAGS}", self._search, "search",
                "7.0.0", "Return the documents that match a query",
                complexity="O(N) in the number of documents that match the most selective condition"),
            declare("FT.INFO index", 2, f"readonly {FLAGS}", self._info, "search", "7.0.0",
                "Return the definition, size and progress of an index"),
            declare("FT._LIST", 1, f"readonly {FLAGS}", self._list, "search", "7.0.0",
                "List the indexes of the database"),
            declare("FT.DROPINDEX index [DD]", -2, f"write dangerous {FLAGS}", _replying(self._drop),
                "search", "7.0.0", "Delete an index, and with DD its documents",
                complexity="O(1), or with DD O(N) in the number of documents"),
        )  # fmt: skip

    # -- reads

    def _search(self, connection: Connection, args: list[bytes]) -> None:
        start = partial(steps.search, args, connection.protocol)
        self.runner.run(connection, args, start, timeout_ms=timeout_ms_of(args))

    def _info(self, connection: Connection, args: list[bytes]) -> None:
        self.runner.run(connection, args, partial(steps.info, connection.protocol))

    def _list(self, connection: Connection, args: list[bytes]) -> bytes:
        if not self.router.ready:
            return HELD
        found = indexes.indexes_of(self.metadata.catalogue, connection.database)
        return resp.members([resp.bulk(each.name) for each in found], connection.protocol)

    # -- changes

    def _create(self, connection: Connection, args: list[bytes]) -> bytes | None:
        definition, database = parse_definition(0, args), connection.database
        self.scopes.check_permission(connection, args, definition)
        if not self.router.ready:
            return HELD
        if indexes.find(self.metadata.catalogue, database, definition.name) is not None:
            raise error_of(indexes.DUPLICATE_INDEX)
        if rejection := self.recorder.databases.creation_rejection(database):
            return rejection
        rejections = [group.oom_rejection() for group in self.scopes.groups_of(database, definition)]
        rejections.append(self.admission.rejection_ignoring_scripts(self.router.default, write=True))
        if rejection := next(filter(None, rejections), None):
            return rejection

        def edit(catalogue: Catalogue) -> Catalogue:
            if connection.login.has_lost_pin():  # After a conflict, the edit is applied to a newer catalogue.
                raise KeyspaceError("the database was swapped or dropped")
            return indexes.with_index(catalogue, database=database, definition=definition)

        deliver = partial(self._deliver, self.clients.reply_later(connection, args))
        self._change(edit, "the creation of the index", deliver)
        return None

    def _drop(self, connection: Connection, args: list[bytes]) -> bytes | None:
        # Older versions of redis-py send an empty word in place of DD.
        if [word.upper() for word in args[2:]] not in ([], [b""], [b"DD"]):
            raise syntax_error()
        metadata, deletes = self.router.default, any(args[2:])
        definition = self.scopes.definition_of(connection, args)
        if rejection := self.admission.rejection_ignoring_scripts(metadata, write=True, removes=True):
            return rejection
        if not deletes:
            self._remove(definition, partial(self._deliver, self.clients.reply_later(connection, args)))
        elif self.recorder.must_record(connection):
            targets = self._targets(connection.database, self.scopes.find(connection, args))
            self.recorder.record_node_command(connection, args, *targets, index=definition.number)
        else:
            start = partial(_delete_documents, definition)
            self.runner.run(connection, args, start, partial(self._on_deleted, definition))
        return None

    def _targets(self, database: int, scope: Scope) -> set[Target]:
        """Return the database and the named keyspaces in which DD deletes keys."""
        kept = self.metadata.catalogue.dropped_with_keys
        names = {self.router.serving_handle(shard.number).keyspace_name for shard in scope.shards}
        return {
            (DROP_WITH_DOCUMENTS, database, name if key_prefix(name) and name not in kept else "")
            for name in names
        }

    def _on_deleted(self, definition: Definition, run: Run, reply: bytes) -> None:
        """Drop the index once its documents are gone. After a failure it stays, to find the rest."""

        def finish(reply: bytes) -> None:
            if reply != resp.OK and run.has_written:
                catalogue, database = self.metadata.catalogue, run.request.connection.database
                is_same = indexes.find(catalogue, database, definition.name) == definition
                stays = is_same and database not in held_databases(catalogue)
                reply = PARTLY_DELETED % reply[1:] if stays else INDEX_HAS_LEFT
            self.runner.deliver(run, reply)

        if reply == resp.OK:
            self._remove(definition, lambda reply: finish(resp.OK if reply == _UNKNOWN else reply))
        else:
            finish(reply)

    def _remove(self, definition: Definition, done: Callable[[bytes], None]) -> None:
        def edit(catalogue: Catalogue) -> Catalogue:
            if (after := indexes.without_indexes(catalogue, {definition.number})) is catalogue:
                raise KeyspaceError(indexes.UNKNOWN_INDEX)
            return after

        self._change(edit, "the removal of the index", done)

    def _change(self, edit: Edit, what: str, done: Callable[[bytes], None]) -> None:
        """Edit the catalogue, and pass the reply to `done` once no node can use the earlier indexes. Only the
        commit of this very edit counts, so that one of two clients that create the same index gets an error.
        """

        def on_result(reply: bytes) -> None:
            if reply.startswith(b"-CONFLICT"):
                reply = HELD
            self.lease.after_expiry(self.context.now_ns, partial(done, reply))

        self.metadata.change(edit, what, lambda _: True, on_result, has_started=lambda _: False)

    def _deliver(self, request: ClientRequest, reply: bytes) -> None:
        if reply == HELD:
            self.clients.requeue_commands(request.connection, request.commands, hold=True)
        else:
            self.clients.deliver([request], [reply])


_UNKNOWN = error_of(indexes.UNKNOWN_INDEX).reply


def _delete_documents(definition: Definition, scope: Scope) -> steps.Steps:
    """Return the steps of DD, unless another index has taken the name of the one that the client meant."""
    if scope.definition.number != definition.number:
        raise Rejected(_UNKNOWN)
    return steps.delete_documents(scope)


def _replying(handler: Handler) -> Handler:
    """Return a handler that turns `Rejected` into its reply."""

    def handle(connection: Connection, args: list[bytes]) -> bytes | None:
        try:
            return handler(connection, args)
        except Rejected as rejected:
            return rejected.reply

    return handle
