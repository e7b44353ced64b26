"""SYNC, PSYNC, REPLCONF and REPLICAOF: the part of Redis's replication protocol that transfers an RDB file.

No stream of writes follows the file. Replicas are therefore rejected, and the connection is closed after it.
"""

from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.node.clients.command_info import LOG
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.request import NO_EXECUTOR, ClientRequest
from comity.node.clients.waits import SLOW_READER
from comity.node.commands.exports import Exports
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand, printable
from comity.node.runtime.messages.export import Outcome, Output, Size
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.compat.arguments import integer, syntax_error
from comity.store.errors import CommandError
from comity.units import MILLISECOND_NS, SECOND_NS

NO_REPLICATION = (
    b"ERR comity does not replicate to or from Redis: copy data in with `comity import`, and out with "
    b"`comity export` or `redis-cli --rdb`"
)
NO_REPLICATION_WITH_BACKEND = b"ERR comity does not replicate from Redis: copy data in with `comity import`"
MAX_TRANSFERS = 2
POLL_NS = 10 * MILLISECOND_NS
"""How often the running transfers are checked for closed, stalled or writable connections."""
KEEPALIVE_NS = SECOND_NS
"""Until the file begins, the client gets a newline this often, as it does from Redis."""
STALL_TIMEOUT_NS = 60 * SECOND_NS
"""A transfer is cancelled when its client's output buffer has been full for this long."""
MARK_BYTES = 20
"""The number of random bytes in an end mark or a replication ID, which are sent in hexadecimal."""
_REPLICA_OPTIONS = frozenset(
    {b"listening-port", b"ip-address", b"ack", b"getack", b"version", b"rdb-channel"}
)
"""The options of REPLCONF that only a replica sends."""


@dataclass(slots=True)
class _Options:
    """What a connection has announced before its SYNC."""

    accepts_end_mark: bool = False
    rdb_only: bool = False
    is_replica: bool = False
    content_filter: bytes | None = None


@dataclass(slots=True)
class _Transfer:
    """A file that is being built or sent. `header` precedes it, and `end_mark` follows it."""

    request: ClientRequest
    header: bytes
    end_mark: bytes
    last_output_ns: int
    export: int = 0
    has_begun: bool = False
    is_blocked: bool = False
    """Whether the export waits until the client's output buffer has room."""


@dataclass(eq=False)
class SyncCommands(Commands):
    """The handlers of the commands that `redis-cli --rdb` and Redis's replicas send."""

    exports: Exports

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("SYNC", 1, "admin noscript no_multi dangerous", self._sync, "server", "1.0.0",
                "Send all data as an RDB file, and close the connection",
                complexity="O(N) in the size of the data"),
            NodeCommand("PSYNC replicationid offset", -3, "admin noscript no_multi dangerous", self._psync,
                "server", "2.8.0", "Like SYNC, after REPLCONF rdb-only 1; replicas are rejected",
                complexity="O(N) in the size of the data"),
            NodeCommand("REPLCONF [option value ...]", -1, f"{ADMIN_FLAGS} allow_busy", self._replconf,
                "server", "3.0.0", "Set the options of a following SYNC"),
            NodeCommand("REPLICAOF host port", 3, "admin noscript stale dangerous", self._replicaof, "server",
                "5.0.0", "Rejected, except for NO ONE: use `comity import`"),
            NodeCommand("SLAVEOF host port", 3, "admin noscript stale dangerous", self._replicaof, "server",
                "1.0.0", "The former name of REPLICAOF"),
        )  # fmt: skip
        self._options: dict[int, _Options] = {}
        self._transfers: dict[int, _Transfer] = {}
        """The running transfers, by connection number."""
        self._timer = self.context.timers.register(TimerId.EXPORTS, self._on_timer)

    def _options_of(self, connection: Connection) -> _Options:
        connection.call_on_close(self._on_disconnect)
        return self._options.setdefault(connection.number, _Options())

    def _on_disconnect(self, connection: Connection) -> None:
        self._options.pop(connection.number, None)

    def _replicaof(self, connection: Connection, args: list[bytes]) -> bytes:
        if [word.upper() for word in args[1:]] != [b"NO", b"ONE"]:
            raise CommandError(NO_REPLICATION_WITH_BACKEND if self.context.is_disposable else NO_REPLICATION)
        return resp.OK

    def _replconf(self, connection: Connection, args: list[bytes]) -> bytes:
        if not len(args) % 2:
            raise syntax_error()
        options = self._options_of(connection)
        for name, value in zip(map(bytes.lower, args[1::2]), map(bytes.lower, args[2::2]), strict=True):
            if name in _REPLICA_OPTIONS:
                options.is_replica = True
            elif name == b"capa":
                options.accepts_end_mark |= value == b"eof"
            elif name == b"rdb-only":
                options.rdb_only = bool(integer(value))
            elif name != b"rdb-filter-only":
                return resp.error(f"ERR Unrecognized REPLCONF option: {printable(name)}")
            elif value in (b"functions", b""):
                options.content_filter = value
            else:
                return resp.error(f"ERR Unsupported rdb-filter-only option: {printable(value)}")
        return resp.OK

    def _psync(self, connection: Connection, args: list[bytes]) -> None:
        # A replica falls back to SYNC when PSYNC is rejected.
        self._options_of(connection).is_replica = True
        self._start(connection, args, b"+FULLRESYNC %b 0\r\n" % self._random_mark())

    def _sync(self, connection: Connection, args: list[bytes]) -> None:
        self._start(connection, args, b"")

    def _random_mark(self) -> bytes:
        return self.context.random_bytes(MARK_BYTES).hex().encode()

    def _start(self, connection: Connection, args: list[bytes], header: bytes) -> None:
        options, now_ns = self._options_of(connection), self.context.now_ns
        # An empty filter asks for the stream of writes alone.
        if (options.is_replica and not options.rdb_only) or options.content_filter == b"":
            raise CommandError(NO_REPLICATION)
        if len(self._transfers) >= MAX_TRANSFERS:
            raise CommandError(b"ERR this node is already sending %d RDB files; try later" % MAX_TRANSFERS)
        info = self.admission.command_index.by_name[args[0].upper()]
        request = ClientRequest(connection, NO_EXECUTOR, info, LOG, "", [args], now_ns)
        end_mark = self._random_mark() if options.accepts_end_mark else b""
        transfer = _Transfer(request, header + (end_mark and b"$EOF:%b\r\n" % end_mark), end_mark, now_ns)
        transfer.export = self.exports.start(
            info.name,
            partial(self._on_message, transfer),
            announces_size=not end_mark,
            functions_only=options.content_filter == b"functions",
        )
        self._transfers[connection.number] = transfer
        connection.add_outstanding(LOG, NO_GROUP)
        self._timer.advance(now_ns + POLL_NS)

    def _on_message(self, transfer: _Transfer, message: Size | Output | Outcome) -> None:
        connection = transfer.request.connection
        if isinstance(message, Size):
            transfer.header += b"$%d\r\n" % message.size
        elif isinstance(message, Output):
            self._write(transfer, message.data if transfer.has_begun else transfer.header + message.data)
            transfer.has_begun, transfer.is_blocked = True, bool(connection.waits & SLOW_READER)
            if not connection.waits & SLOW_READER:
                self.exports.request_output(transfer.export)
        else:
            del self._transfers[connection.number]
            if transfer.has_begun:
                # After an error, the client notices that the file ends early.
                if transfer.end_mark and not message.error:
                    self._write(transfer, transfer.end_mark)
                self.clients.close(connection)
                connection.suppress_replies(connection.suppressed_replies + 1)  # The file was the reply.
            reply = resp.error(f"ERR the export failed: {message.error}") if message.error else resp.OK
            self.clients.deliver([transfer.request], [reply])

    def _write(self, transfer: _Transfer, data: bytes) -> None:
        self.clients.push(transfer.request.connection, data)
        transfer.last_output_ns = self.context.now_ns

    def _on_timer(self) -> None:
        now_ns = self.context.now_ns
        for transfer in list(self._transfers.values()):
            connection, silent_ns = transfer.request.connection, now_ns - transfer.last_output_ns
            if connection.closed or connection.closing:
                self.exports.cancel(transfer.export, "the connection was closed")
            elif self.context.stopping:
                self.exports.cancel(transfer.export, "the node is shutting down")
            elif transfer.is_blocked and not connection.waits & SLOW_READER:
                transfer.is_blocked = False
                self.exports.request_output(transfer.export)
            elif transfer.is_blocked and silent_ns >= STALL_TIMEOUT_NS:
                self.exports.cancel(transfer.export, "the client has stopped reading")
            elif not transfer.has_begun and silent_ns >= KEEPALIVE_NS:
                self._write(transfer, b"\n")
        self._timer.set(now_ns + POLL_NS if self._transfers else NEVER)
