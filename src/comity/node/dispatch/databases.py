"""Numbered databases on the request path: their creation, reads of missing ones, and FLUSHALL.

This node's catalogue may lack a database that another node has just created and written to. A command whose
result depends on the absence of a database therefore first catches up with the metadata group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from comity.formats import resp
from comity.formats.versions import REQUIRES_FINALIZE, WITH_DATABASES, WITH_LEADERLESS_FLUSHES
from comity.node.clients.command_info import LOCAL, LOG, READ, CommandInfo
from comity.node.clients.connection import NO_GROUP, ClientRequest, Connection
from comity.node.dispatch.admission import account_dequeued_bytes, is_client_once
from comity.node.dispatch.batched_flush import BatchedFlush
from comity.node.dispatch.local import Commands
from comity.node.dispatch.scatter_gather import ScatterGather
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session
from comity.node.runtime.errors import HELD
from comity.replica import LINEARIZABLE
from comity.store.compat import replies
from comity.store.compat.arguments import NOT_AN_INTEGER, WRONG_DATABASE, integer, syntax_error
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import CommandError
from comity.store.execution import execute_guarded
from comity.store.machine.state_machine import StateMachine

NOT_IN_CLUSTER_MODE = b"-ERR SELECT is not allowed in cluster mode\r\n"
NOT_FINALIZED = resp.error(f"ERR a database other than 0 {REQUIRES_FINALIZE}")
OUT_OF_RANGE = replies.error(WRONG_DATABASE)
CATALOGUE_ERRORS = (NOT_FINALIZED, OUT_OF_RANGE)
"""The errors for a database that a newer catalogue may allow."""
FLUSHALL_UNSUPPORTED = (
    b"-ERR FLUSHALL with CLIENT ONCE is not supported in keyspace '%b' (%b): nothing was done; send it "
    b"without CLIENT ONCE\r\n"
)

DELETIONS = frozenset({"del", "unlink", "flushdb"})
"""The writes that do not create a database, because they leave an empty one empty."""


@dataclass(eq=False)
class Databases(Commands):
    """The executor of FLUSHALL, of FLUSHDB in a database without a log, and of reads in databases that do not
    exist. It also starts the creation of databases.
    """

    create: Callable[[int, Callable[[bytes], None]], None]
    """Starts to create a database, and calls back with the reply."""
    refresh_catalogue: Callable[[], None]
    scatter_gather: ScatterGather
    _creating: set[int] = field(default_factory=set)
    """The databases whose creation this node has requested and that await the reply."""
    _creation_errors: dict[int, bytes] = field(default_factory=dict)
    """Why the last attempt to create each database failed, until a client receives that error."""

    def parse_index(self, connection: Connection, word: bytes) -> int | bytes:
        """Return the database that an argument names, or the error reply if the client cannot use it."""
        try:
            index = integer(word)
        except CommandError as error:
            return replies.error(error.text)
        if abs(index) >= 1 << 31:  # Redis parses the index as a C int.
            return replies.error(NOT_AN_INTEGER)
        if index and connection.on_cluster_port:
            return NOT_IN_CLUSTER_MODE
        if not 0 <= index < self.context.settings.number("databases"):
            return OUT_OF_RANGE
        return NOT_FINALIZED if index and self.context.format < WITH_DATABASES else index

    def select(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle SELECT. It rejects a database only after catching up with the metadata group, because this
        node may have missed an upgrade or a higher `databases`. In a transaction, EXEC has caught up.
        """
        if (reply := self._select(connection, args)) not in CATALOGUE_ERRORS or connection.reply_filter:
            return reply
        if not self.router.ready:
            return HELD
        info = self.admission.command_index.by_name[b"SELECT"]
        request = ClientRequest(connection, self, info, LOG, "", [args], self.context.now_ns)

        def done(answers: list[bytes]) -> None:
            if answers[0] == HELD:
                self.clients.requeue_commands(connection, [args], hold=True)
            elif answers[0][:1] == b"-":
                self.clients.on_refused(connection, args)
                self.clients.deliver([request], answers)
            else:
                self.refresh_catalogue()
                self.clients.deliver([request], [self._select(connection, args)])

        self._catch_up(request, done)
        return None

    def _select(self, connection: Connection, args: list[bytes]) -> bytes:
        if isinstance(index := self.parse_index(connection, args[1]), bytes):
            return index
        connection.database = index
        return resp.OK

    # -- creation

    def ensure(self, database: int) -> bool:
        """Return whether a database exists. If not, start to create it."""
        return self.creation_rejection(database) is None

    def creation_rejection(self, database: int) -> bytes | None:
        """Return None if a database exists. Otherwise start to create it and return `HELD`, or return the
        error that prevents its creation.
        """
        if self.router.tables[database].exists:
            return None
        if database in self._creating or not self.router.ready:  # A starting node's catalogue may be old.
            return HELD
        error = self._creation_errors.pop(database, None) or self.admission.rejection(
            self.router.default, write=True
        )
        if error is not None:
            return error
        self._creating.add(database)
        self.create(database, partial(self._on_created, database))
        return HELD

    def first_creation_rejection(self, databases: Iterable[int]) -> bytes | None:
        """Return the first `creation_rejection` of these databases, or None if all of them exist."""
        return next(filter(None, map(self.creation_rejection, sorted(set(databases)))), None)

    def _on_created(self, database: int, reply: bytes) -> None:
        self._creating.discard(database)
        if reply.startswith(b"-ERR "):  # After any other error, the parked client tries again.
            self._creation_errors[database] = b"-ERR cannot create database %d: %b" % (database, reply[5:])

    # -- choosing the commands

    def needs_database(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command can run only after the connection's database has been created."""
        if connection.multi_commands is not None:
            once = info.name == "client" and is_client_once(args) and args[-1].upper() == b"EXEC"
            return (
                (info.name == "exec" or once)
                and not connection.multi_failed
                and any(queued.kind != LOCAL for queued, _ in connection.multi_commands)
            )
        if connection.subscriptions and connection.protocol == 2:
            return False
        if info.kind == LOCAL:
            return info.name == "watch" or (
                self.admission.is_valid_client_once(info, args)
                and not self.flushes_all(connection, info, args)
            )
        return not (info.all_databases or _leaves_empty(info, args))

    def flushes_all(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command is a client's FLUSHALL, also inside a CLIENT ONCE, in a cluster that can
        have several databases.

        Any command other than FLUSHALL must be a well-formed CLIENT ONCE.
        """
        return (
            (info.all_databases or args[4].upper() == b"FLUSHALL")
            and connection.proxied_group == NO_GROUP
            and self.context.format >= WITH_DATABASES
        )

    def executes_flush(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command is a client's FLUSHALL, or its FLUSHDB in a database that has no log."""
        if info.name != "flushdb":
            return self.flushes_all(connection, info, args)
        table = self.router.tables[connection.database]
        return (
            table.exists
            and connection.proxied_group == NO_GROUP
            and self.context.format >= WITH_LEADERLESS_FLUSHES
            and any(map(_lacks_log, table.default_owner.groups))
        )

    def dequeue_reads(self, connection: Connection, info: CommandInfo) -> ClientRequest | None:
        """Dequeue the leading commands that a missing database can answer, or return None until all earlier
        commands are answered.
        """
        if connection.outstanding:
            return None
        queue, total = connection.queue, len(connection.queue)
        commands = [queue.popleft()]
        info.calls += 1
        while queue and len(commands) < self.context.bounds.batch_commands:
            following = self.admission.batchable_command(connection, queue[0])
            if following is None or following.kind != READ:
                break
            following.calls += 1
            commands.append(queue.popleft())
        now_ns = self.context.now_ns
        request = ClientRequest(connection, self, info, READ, "", commands, now_ns, count=len(commands))
        account_dequeued_bytes(request, total)
        return request

    # -- execution

    def submit(self, request: ClientRequest) -> None:
        """Execute a flush, or the reads of a missing database."""
        if request.mode == LOG and request.info.name == "flushdb":
            request.connection.add_outstanding(LOG, NO_GROUP)
            self._flush_in_batches(request)
        else:
            self._catch_up(request, partial(self._on_caught_up, request))

    def catch_up_before_exec(self, request: ClientRequest) -> None:
        """Catch up with the metadata group and then requeue an EXEC, so that a FLUSHALL or SELECT in its
        transaction knows every database.
        """
        connection = request.connection

        def done(answers: list[bytes]) -> None:
            if answers[0][:1] == b"-" and answers[0] != HELD:
                connection.discard_transaction()
                self.clients.deliver_error([request], answers[0])
                return
            self.refresh_catalogue()
            connection.exec_must_catch_up = held = answers[0] == HELD
            self.clients.requeue_commands(connection, request.commands, hold=held)

        self._catch_up(request, done)

    def _catch_up(self, request: ClientRequest, done: Callable[[list[bytes]], None]) -> None:
        """Make a request outstanding, and call `done` after a linearizable read in the metadata group."""
        request.connection.add_outstanding(LOG, NO_GROUP, request.count)
        self._read_metadata(request.arrived_ns, done)

    def _read_metadata(self, arrived_ns: int, done: Callable[[list[bytes]], None]) -> None:
        """Make a linearizable read in the metadata group, and pass `done` the reply or the rejection."""
        metadata = self.router.default
        if (rejection := self.admission.rejection(metadata, write=False)) is not None:
            done([rejection])
            return
        info, session = self.admission.command_index.by_name[b"WATCH"], new_session(self.context)
        read = ClientRequest(session, metadata, info, READ, LINEARIZABLE, [[b"WATCH", b""]], arrived_ns)
        read.finish = done
        metadata.submit(read)

    def _on_caught_up(self, request: ClientRequest, answers: list[bytes]) -> None:
        """Continue a request after `_catch_up`: run its FLUSHALL, requeue its reads if the database exists
        after all, or else answer them as an empty database would.
        """
        connection = request.connection
        if answers[0][:1] == b"-" and answers[0] != HELD:
            self.clients.deliver_error([request], answers[0])
            return
        self.refresh_catalogue()
        if answers[0] == HELD:
            self.clients.requeue_commands(connection, request.commands, hold=True)
        elif request.mode == LOG:
            self._flush_all(request)
        elif self.router.tables[connection.database].exists:
            self.clients.requeue([request])
        else:
            empty = StateMachine(0, MemoryEngine()).context
            empty.set_protocol(connection.protocol)
            empty.now_ms, empty.format = self.context.wall_ms, self.context.format
            self.clients.deliver([request], [execute_guarded(empty, args) for args in request.commands])

    def _flush_all(self, request: ClientRequest) -> None:
        """Empty every group that FLUSHALL covers. Inside CLIENT ONCE, fail instead if one of them
        has no log.
        """
        for group in self.router.flushed_groups():
            if _lacks_log(group):
                if request.info.all_databases:
                    self._flush_in_batches(request)
                    return
                names = group.keyspace_name.encode(), group.protocol.name.encode()
                self.clients.deliver([request], [FLUSHALL_UNSUPPORTED % names])
                return
        request.connection.withdraw_outstanding()  # Submitting counts the command as outstanding again.
        request.info = self.admission.command_index.by_name[b"FLUSHALL"]
        self.scatter_gather.submit(request)

    def _flush_in_batches(self, request: ClientRequest) -> None:
        options = [word.upper() for word in request.commands[0][1:]]
        if options in ([], [b"ASYNC"], [b"SYNC"]):
            BatchedFlush(self.scatter_gather, request).flush_next_group()
        else:
            self.clients.deliver([request], [replies.error(syntax_error().text)])


def _lacks_log(group: GroupHandle) -> bool:
    """Return whether a group serves keys without a log. A frozen or closed group serves none."""
    return not (group.has_log or group.frozen or group.closed_reason)


def _leaves_empty(info: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a data command neither writes to an empty database nor waits for a write."""
    if info.runs_script or (info.may_block and info.blocks_with(args)):
        return False
    return info.name in DELETIONS or "write" not in info.command.flags
