"""Commands that manage this node's client connections: CLIENT LIST, KILL, PAUSE and others."""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.dispatch.blocking import BlockedClients
from comity.node.dispatch.local import Commands, Handler
from comity.node.runtime.config import MILLISECOND_NS, SECOND_NS
from comity.store.commands.arguments import integer, integer_at_least, syntax_error
from comity.store.errors import CommandError

CLIENT_TYPES = {b"NORMAL": "normal", b"PUBSUB": "pubsub", b"MASTER": "", b"REPLICA": "", b"SLAVE": ""}
"""The client types of CLIENT LIST and CLIENT KILL. Redis's replication types match no connection."""

UNBLOCKED = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"
BAD_ID = b"ERR client-id should be greater than 0"
MAXAGE_NOT_INTEGER = b"ERR maxage is not an integer or out of range"
BAD_AGE = b"ERR maxage should be greater than 0"
MAX_PAUSE_MS = 1 << 53


@dataclass(eq=False)
class ClientCommands(Commands):
    """The CLIENT subcommands that list, close, unblock and pause connections."""

    blocked_clients: BlockedClients

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {
            "client|list": self._list,
            "client|info": self._info,
            "client|kill": self._kill,
            "client|unblock": self._unblock,
            "client|pause": self._pause,
            "client|unpause": self._unpause,
            "client|no-evict": _accept_and_ignore,
            "client|no-touch": _accept_and_ignore,
        }

    # -- listing

    def describe(self, connection: Connection) -> str:
        """Return a connection's line in CLIENT LIST: Redis's fields in Redis's order, then comity's own."""
        now, channels = self.context.now_ns, [kind for kind, _ in connection.subscriptions]
        kinds = {kind: channels.count(kind) for kind in channels}
        tracking = connection.tracking
        pending = connection.parser.pending_bytes
        flags = {
            "P": bool(channels),
            "x": connection.multi_commands is not None,
            "b": connection.number in self.blocked_clients.waiters,
            "t": tracking is not None,
            "R": tracking is not None and tracking.redirect_broken,
            "B": tracking is not None and bool(tracking.prefixes),
            "O": connection.number in self.clients.monitor.monitors,
        }
        fields = {
            "id": connection.number,
            "addr": connection.address,
            "laddr": self.address,
            "fd": connection.number,
            "name": connection.name.decode("latin-1"),
            "age": (now - connection.connected_ns) // SECOND_NS,
            "idle": (now - connection.last_input_ns) // SECOND_NS,
            "flags": "".join(flag for flag, given in flags.items() if given) or "N",
            "db": 0,
            "sub": kinds.get("", 0),
            "psub": kinds.get("p", 0),
            "ssub": kinds.get("s", 0),
            "multi": len(connection.multi_commands) if connection.multi_commands is not None else -1,
            "watch": len(connection.watches),
            "qbuf": pending,
            "qbuf-free": 0,
            "argv-mem": 0,
            "multi-mem": connection.multi_bytes,
            "rbs": 0,
            "rbp": 0,
            "obl": 0,
            "oll": 0,
            "omem": 0,
            "tot-mem": connection.buffered_bytes,
            "events": "r",
            "cmd": connection.last_command or "NULL",
            "user": connection.permissions.name.decode("latin-1") if connection.permissions else "(none)",
            "redir": -1 if tracking is None else tracking.redirect,
            "resp": connection.protocol,
            "lib-name": connection.library.get(b"LIB-NAME", b"").decode("latin-1"),
            "lib-ver": connection.library.get(b"LIB-VER", b"").decode("latin-1"),
            "tot-net-in": connection.received_bytes,
            "tot-net-out": connection.sent_bytes,
            "tot-cmds": connection.answered_commands,
            "level": connection.level or "default",
        }
        return " ".join(f"{name}={value}" for name, value in fields.items())

    @property
    def address(self) -> str:
        """The address at which clients connect to this node."""
        known = {member.node: member.redis for member in self.router.default.known_members()}
        return known.get(self.context.node, "") or "?:0"

    def _list(self, connection: Connection, args: list[bytes]) -> bytes:
        connection.last_command = "client|list"
        if len(args) > 3 and args[2].upper() == b"ID":
            numbers = {integer_at_least(word, b"ERR Invalid client ID") for word in args[3:]}
            chosen = [other for number, other in self.clients.connections.items() if number in numbers]
        elif len(args) == 4 and args[2].upper() == b"TYPE":
            chosen = self._connections_of_type(args[3])
        elif len(args) == 2:
            chosen = list(self.clients.connections.values())
        else:
            raise syntax_error()
        lines = [self.describe(other) + "\n" for other in chosen]
        return resp.verbatim("".join(lines).encode(), connection.protocol)

    def _connections_of_type(self, word: bytes) -> list[Connection]:
        kind = CLIENT_TYPES.get(word.upper())
        if kind is None:
            raise CommandError(b"ERR Unknown client type '%b'" % word[:128])
        wanted = {"normal": False, "pubsub": True}.get(kind)
        return [other for other in self.clients.connections.values() if bool(other.subscriptions) is wanted]

    def _info(self, connection: Connection, args: list[bytes]) -> bytes:
        connection.last_command = "client|info"
        return resp.verbatim((self.describe(connection) + "\n").encode(), connection.protocol)

    # -- closing and unblocking

    def _kill(self, connection: Connection, args: list[bytes]) -> bytes:
        options = {b"ADDR": args[2], b"SKIPME": b"no"} if len(args) == 3 else {b"SKIPME": b"yes"}
        if len(args) > 3:
            if len(args) % 2:
                raise syntax_error()
            options |= {option.upper(): value for option, value in zip(args[2::2], args[3::2], strict=True)}
        chosen = self._matching_connections(options)
        if options[b"SKIPME"].lower() == b"yes":
            chosen = [other for other in chosen if other is not connection]
        for other in chosen:
            self.blocked_clients.unblock(other.number, b"")
            self.clients.close(other)
        if len(args) > 3:
            return resp.integer(len(chosen))
        return resp.OK if chosen else resp.error("ERR No such client")

    def _matching_connections(self, options: dict[bytes, bytes]) -> list[Connection]:
        """Return the connections that match all filters of CLIENT KILL."""
        chosen = list(self.clients.connections.values())
        for option, value in options.items():
            if option == b"ID":
                number = integer_at_least(value, BAD_ID)
                if not number:
                    raise CommandError(BAD_ID)
                chosen = [other for other in chosen if other.number == number]
            elif option == b"TYPE":
                of_type = self._connections_of_type(value)
                chosen = [other for other in chosen if other in of_type]
            elif option == b"USER":
                if value not in self.admission.access.users:
                    raise CommandError(b"ERR No such user '%b'" % value[:128])
                chosen = [other for other in chosen if other.permissions and other.permissions.name == value]
            elif option == b"ADDR":
                chosen = [other for other in chosen if other.address.encode() == value]
            elif option == b"LADDR":
                chosen = chosen if self.address.encode() == value else []
            elif option == b"MAXAGE":
                seconds = _integer(value, MAXAGE_NOT_INTEGER)
                if seconds <= 0:
                    raise CommandError(BAD_AGE)
                latest_ns = self.context.now_ns - seconds * SECOND_NS
                chosen = [other for other in chosen if other.connected_ns <= latest_ns]
            elif option != b"SKIPME" or value.lower() not in (b"yes", b"no"):
                raise syntax_error()
        return chosen

    def _unblock(self, connection: Connection, args: list[bytes]) -> bytes:
        how = args[3].upper() if len(args) == 4 else b"TIMEOUT"
        if how not in (b"TIMEOUT", b"ERROR") or len(args) > 4:
            return resp.error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
        return resp.integer(
            self.blocked_clients.unblock(integer(args[2]), UNBLOCKED if how == b"ERROR" else b"")
        )

    # -- pausing

    def _pause(self, connection: Connection, args: list[bytes]) -> bytes:
        mode = args[3].upper() if len(args) == 4 else b"ALL"
        if mode not in (b"ALL", b"WRITE") or len(args) > 4:
            raise CommandError(b"ERR CLIENT PAUSE mode must be WRITE or ALL")
        wait_ms = _integer(args[2], b"ERR timeout is not an integer or out of range")
        if wait_ms < 0:
            raise CommandError(b"ERR timeout is negative")
        self.clients.pause.begin(min(wait_ms, MAX_PAUSE_MS) * MILLISECOND_NS, mode == b"WRITE")
        return resp.OK

    def _unpause(self, connection: Connection, args: list[bytes]) -> bytes:
        self.clients.pause.end()
        return resp.OK


def _accept_and_ignore(connection: Connection, args: list[bytes]) -> bytes:
    """Accept CLIENT NO-EVICT and CLIENT NO-TOUCH for compatibility; they have no effect."""
    if args[2].upper() not in (b"ON", b"OFF"):
        raise syntax_error()
    return resp.OK


def _integer(word: bytes, error: bytes) -> int:
    try:
        return integer(word)
    except CommandError:
        raise CommandError(error) from None
