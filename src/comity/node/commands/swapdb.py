"""SWAPDB: checks that two databases can be swapped, and starts the swap in the catalogue.

`comity.keyspaces.database_swaps` describes the protocol.
"""

from dataclasses import dataclass
from functools import partial

from comity.formats import phrases, resp
from comity.keyspaces import database_swaps, databases
from comity.keyspaces.catalogue import Catalogue, KeyspaceError
from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.databases import Databases
from comity.node.dispatch.flushes.destructive import DestructiveRecorder
from comity.node.dispatch.local import Commands, Handler
from comity.node.runtime.errors import HELD
from comity.store.compat import replies
from comity.store.compat.arguments import NOT_AN_INTEGER

NOT_IN_CLUSTER_MODE = b"-ERR SWAPDB is not allowed in cluster mode\r\n"
CANCELLED = (
    "-TRYAGAIN a shard of one of the databases did not respond, so the swap was cancelled: "
    f"{phrases.NOTHING_DONE}\r\n"
).encode()
_MUST_WAIT = "the swap has to wait for another change"
"""An internal error text. A SWAPDB that fails with it is requeued instead of answered."""


@dataclass(eq=False)
class SwapCommand(Commands):
    """The handler of SWAPDB."""

    metadata: MetadataGroup
    databases: Databases
    recorder: DestructiveRecorder

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"swapdb": self._swap}

    def _swap(self, connection: Connection, args: list[bytes]) -> bytes | None:
        if connection.on_cluster_port:
            return NOT_IN_CLUSTER_MODE
        first, second = [self.databases.parse_index(connection, word) for word in args[1:]]
        for ordinal, index in (("first", first), ("second", second)):
            if index == replies.error(NOT_AN_INTEGER):
                return resp.error(f"ERR invalid {ordinal} DB index")
        if isinstance(first, bytes):
            return first
        if isinstance(second, bytes):
            return second
        if first == second:
            return resp.OK
        if 0 in (first, second) and self.router.tables[0].owners:
            return resp.error(f"ERR {database_swaps.NAMED_KEYSPACES_EXIST}")
        rejection = (
            self.databases.creation_rejection(first)
            or self.databases.creation_rejection(second)
            or self.admission.rejection(self.router.default, write=True)
        )
        if rejection is not None:
            return rejection
        if self.metadata.catalogue.swap is not None:
            return HELD
        if self.recorder.must_record(connection):
            self.recorder.record_node_command(connection, args, ("SWAPDB", first, ""), ("SWAPDB", second, ""))
        else:
            self._start(connection, args, first, second)
        return None

    def _start(self, connection: Connection, args: list[bytes], first: int, second: int) -> None:
        context = self.context
        name = f"{context.node}.{context.incarnation}.{context.next_request_id()}"

        def edit(catalogue: Catalogue) -> Catalogue:
            if catalogue.swap is not None or not all(
                databases.exists(catalogue, database) for database in (first, second)
            ):
                raise KeyspaceError(_MUST_WAIT)
            self._check_groups(catalogue, first)
            self._check_groups(catalogue, second)
            return database_swaps.begin(catalogue, name, first, second)

        request = self.clients.reply_later(connection, args)
        self.metadata.change(
            edit,
            f"the swap of databases {first} and {second}",
            lambda catalogue: name in dict(catalogue.swap_outcomes),
            partial(self._on_finished, request, name),
        )

    def _check_groups(self, catalogue: Catalogue, database: int) -> None:
        """Raise `KeyspaceError` unless every group of a database has a log that never loses acknowledged
        writes. The swap relies on that, because it freezes each group with a log entry.
        """
        for number in database_swaps.group_numbers(catalogue, database):
            group = self.router.serving_handle(number)
            if not group.has_log or group.guarantees.may_lose_writes:
                raise KeyspaceError(
                    f"database {database} ({group.protocol.name}) cannot be swapped, because its replication "
                    "mode cannot stop a node that has missed the swap: nothing was done; use raft, chain or "
                    "synchronous primary-backup"
                )

    def _on_finished(self, request: ClientRequest, name: str, reply: bytes) -> None:
        if reply in (HELD, resp.error(f"ERR {_MUST_WAIT}")):
            self.clients.requeue_rest(request, request.commands, park=True)
            return
        if reply == resp.OK and not dict(self.metadata.catalogue.swap_outcomes)[name]:
            reply = CANCELLED
        self.clients.deliver([request], [reply])
