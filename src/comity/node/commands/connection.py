"""Commands that concern the client's own connection: HELLO, PING, CLIENT SETNAME and others."""

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import REPLICA, SENTINEL, Connection
from comity.node.clients.own_traffic import note_own_client
from comity.node.clients.probe_traffic import is_probe_greeting, may_be_probe
from comity.node.commands.authentication import Authenticator
from comity.node.commands.modules import module_list
from comity.node.dispatch.admission import client_once_error
from comity.node.dispatch.databases import Databases
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand, printable, subcommand
from comity.store.command import ALL_SHARDS_TIP, ALL_SUCCEEDED_TIP, NONDETERMINISTIC_TIP
from comity.store.compat.arguments import (
    syntax_error,
)
from comity.version import ALLOW_ANY_ORDER, ASK_FOR_ERRORS

REDIS_VERSION = b"7.4.0"
"""The Redis version that this server reports and imitates. Clients use it for feature detection."""

MAX_NAME_BYTES = 1 << 10

MAX_TIME_LEAD_US = 1_000_000
"""TIME goes back only if the clock is set back by this much. Applications compute expiry times from it."""

HELLO_NEEDS_AUTH = (
    b"-NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
    b"<user> <pass> option can be used to authenticate the client and select the RESP protocol version at "
    b"the same time\r\n"
)

SUPPRESS_ALL_REPLIES = 1 << 62
"""The number of replies to suppress for CLIENT REPLY OFF: in effect, all of them."""


@dataclass(eq=False)
class ConnectionCommands(Commands):
    """The commands that read or change the state of the client's own connection."""

    version: str
    """The version of comity, which HELLO reports."""
    authenticator: Authenticator
    databases: Databases
    _last_time_us: int = 0
    """The latest reply to TIME."""

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("PING [message]", -1, "fast in_subscribe no_acl_lease", self._ping, "connection",
                "1.0.0", "Return PONG, or the message",
                tips=f"{ALL_SHARDS_TIP} {ALL_SUCCEEDED_TIP}"),
            NodeCommand("ECHO message", 2, "loading stale fast no_acl_lease", self._echo, "connection",
                "1.0.0", "Return the message"),
            NodeCommand("TIME", 1, "loading stale fast", self._time, "server", "2.6.0",
                "Return this node's time, in seconds and microseconds", tips=NONDETERMINISTIC_TIP),
            NodeCommand("HELLO [protover [AUTH username password] [SETNAME clientname]]", -1,
                f"{CLIENT_FLAGS} fast no_auth allow_busy secret", self._hello, "connection", "6.0.0",
                "Choose the protocol version"),
            NodeCommand("SELECT index", 2, "loading stale fast", self.databases.select, "connection", "1.0.0",
                "Select a database"),
            NodeCommand("QUIT", -1, f"{CLIENT_FLAGS} fast no_auth allow_busy in_subscribe skips_multi",
                self._quit, "connection", "1.0.0", "Close the connection"),
            NodeCommand("RESET", 1, f"{CLIENT_FLAGS} fast no_auth allow_busy in_subscribe skips_multi",
                self._reset, "connection", "6.2.0", "Reset the connection to its initial state"),
            subcommand("CLIENT ID", 2, CLIENT_FLAGS, _id, "5.0.0", "Return the ID of this connection"),
            subcommand("CLIENT GETNAME", 2, CLIENT_FLAGS, _getname, "2.6.9",
                "Return the name of this connection"),
            subcommand("CLIENT SETNAME connection-name", 3, CLIENT_FLAGS, _setname, "2.6.9",
                "Name this connection"),
            subcommand("CLIENT SETINFO attribute value", 4, CLIENT_FLAGS, self._setinfo, "7.2.0",
                "Set the LIB-NAME or LIB-VER of this connection"),
            subcommand("CLIENT REPLY ON|OFF|SKIP", 3, f"{CLIENT_FLAGS} no_multi", self._reply, "3.2.0",
                "Turn replies to this connection on or off"),
            subcommand("CLIENT ONCE client-id sequence command [argument]...", -5, CLIENT_FLAGS, self._once,
                "7.0.0", "Execute a command exactly once, even if it is retried within a day"),
            NodeCommand("COMITY.SCOPE [NODE|CLUSTER]", -1, f"{CLIENT_FLAGS} fast", _scope, "comity", "7.0.0",
                "Get or set whether subscriber counts and CLIENT LIST, KILL, UNBLOCK and PAUSE cover "
                "this node or all"),
        )  # fmt: skip

    def _ping(self, connection: Connection, args: list[bytes]) -> bytes:
        if len(args) > 2:
            return resp.error("ERR wrong number of arguments for 'ping' command")
        if self.context.script_rejections and connection.last_command == "ping":
            for group in self.router.tables[connection.database].default_owner.groups:
                if busy := self.context.script_rejections.get(group.number, (None,))[0]:
                    return busy
        return resp.bulk(args[1]) if len(args) == 2 else b"+PONG\r\n"

    def _setinfo(self, connection: Connection, args: list[bytes]) -> bytes:
        reply = _set_attribute(connection, args)
        self.clients.short_deadlines.on_named(connection)
        return reply

    def _echo(self, connection: Connection, args: list[bytes]) -> bytes:
        return resp.bulk(args[1])

    def _time(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle TIME. Applications use it as a unique value, but the node's clock has milliseconds and
        stands still for a turn. So the microseconds count calls, from a start that differs between nodes.
        """
        clock_us = self.context.wall_ms * 1000 + self.context.node % 8 * 100
        is_behind = 0 <= self._last_time_us - clock_us < MAX_TIME_LEAD_US
        self._last_time_us = self._last_time_us + 1 if is_behind else clock_us
        return resp.array([resp.bulk(b"%d" % part) for part in divmod(self._last_time_us, 1_000_000)])

    def _quit(self, connection: Connection, args: list[bytes]) -> bytes:
        self.clients.close(connection)
        return resp.OK

    def _reset(self, connection: Connection, args: list[bytes]) -> bytes:
        connection.reset()
        login = connection.login
        self.admission.access.on_connect(connection, login.certificate_user, login.certificate_issued_ms)
        return b"+RESET\r\n"

    def _hello(self, connection: Connection, args: list[bytes]) -> bytes | None:
        protocol = connection.protocol
        name = connection.options.name
        login: tuple[bytes, bytes] | None = None
        position = 1
        if len(args) > 1:
            if args[1] not in (b"2", b"3"):
                try:
                    int(args[1])
                except ValueError:
                    return resp.error("ERR Protocol version is not an integer or out of range")
                return resp.error("NOPROTO unsupported protocol version")
            protocol = int(args[1])
            position = 2
        while position < len(args):
            option = args[position].upper()
            if option == b"AUTH" and position + 2 < len(args):
                login = args[position + 1], args[position + 2]
                position += 3
            elif option == b"SETNAME" and position + 1 < len(args):
                name = args[position + 1]
                if _is_invalid_name(name):
                    return resp.error(
                        "ERR Client names cannot contain spaces, newlines or special characters."
                    )
                position += 2
            else:
                # Any other word may be a misplaced password.
                shown = printable(args[position]) if option in (b"AUTH", b"SETNAME") else "(redacted)"
                return resp.error(f"ERR Syntax error in HELLO option '{shown}'")
        if login is not None:
            return self.authenticator.log_in(
                connection, *login, lambda: self._finish_hello(connection, args, protocol, name)
            )
        return (
            HELLO_NEEDS_AUTH
            if connection.login.permissions is None and not self.admission.access.allows_discovery(connection)
            else self._finish_hello(connection, args, protocol, name)
        )

    def _finish_hello(self, connection: Connection, args: list[bytes], protocol: int, name: bytes) -> bytes:
        if is_probe_greeting(args) and may_be_probe(connection):
            self.clients.observers.hide_probe(connection)
        connection.greet(protocol, name)
        leads = self.router.default.core.leader == self.context.node
        mode = b"cluster" if connection.on_cluster_port else b"standalone"
        if connection.role == SENTINEL:
            mode = b"sentinel"
        pairs = [
            (resp.bulk(b"server"), resp.bulk(b"redis")),
            (resp.bulk(b"version"), resp.bulk(REDIS_VERSION)),
            (resp.bulk(b"proto"), resp.integer(protocol)),
            (resp.bulk(b"id"), resp.integer(connection.client_id)),
            (resp.bulk(b"mode"), resp.bulk(mode)),
            # Every node accepts every command, so each is a master, except on its replica port.
            (resp.bulk(b"role"), resp.bulk(b"replica" if connection.role == REPLICA else b"master")),
            (resp.bulk(b"modules"), module_list(protocol)),
            (resp.bulk(b"comity"), resp.bulk(self.version.encode())),
            (resp.bulk(b"comity-role"), resp.bulk(b"leader" if leads else b"follower")),
        ]
        return resp.mapping(pairs, protocol)

    def _once(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Return the error for a malformed CLIENT ONCE. The dispatcher routes well-formed ones to their
        group.
        """
        return client_once_error(self.admission.command_index, args)

    def _reply(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle CLIENT REPLY: turn replies on or off, or skip the next one."""
        wanted = args[2].upper()
        if wanted not in (b"ON", b"OFF", b"SKIP"):
            raise syntax_error()
        if wanted == b"ON":
            connection.suppress_replies(0)
            return resp.OK
        count = SUPPRESS_ALL_REPLIES if wanted == b"OFF" else 1
        connection.suppress_replies(max(connection.suppressed_replies, count))
        return None


def _scope(connection: Connection, args: list[bytes]) -> bytes:
    """Handle COMITY.SCOPE [NODE|CLUSTER]: get or set whose clients and subscribers the connection sees."""
    if len(args) == 1:
        return resp.bulk(b"node" if connection.options.has_node_scope else b"cluster")
    if len(args) > 2 or args[1].upper() not in (b"NODE", b"CLUSTER"):
        raise syntax_error()
    connection.options.has_node_scope = args[1].upper() == b"NODE"
    return resp.OK


def _id(connection: Connection, args: list[bytes]) -> bytes:
    return resp.integer(connection.client_id)


def _setname(connection: Connection, args: list[bytes]) -> bytes:
    if _is_invalid_name(args[2]):
        return resp.error("ERR Client names cannot contain spaces, newlines or special characters.")
    connection.options.name = args[2]
    return resp.OK


def _getname(connection: Connection, args: list[bytes]) -> bytes:
    return resp.bulk(connection.options.name) if connection.options.name else resp.null(connection.protocol)


def _set_attribute(connection: Connection, args: list[bytes]) -> bytes:
    attribute = args[2].upper()
    if (attribute, args[3].lower()) == ASK_FOR_ERRORS[2:]:
        connection.ask_for_errors()
        return resp.OK
    if (attribute, args[3].lower()) == ALLOW_ANY_ORDER[2:]:
        connection.session.allow_any_order()
        return resp.OK
    note_own_client(connection, args)
    if attribute not in (b"LIB-NAME", b"LIB-VER"):
        return resp.error(f"ERR Unrecognized option '{printable(args[2])}'")
    if _is_invalid_name(args[3]):
        return resp.error(
            f"ERR {printable(args[2]).lower()} cannot contain spaces, newlines or special characters."
        )
    connection.options.library[attribute] = args[3][:128]
    return resp.OK


def _is_invalid_name(name: bytes) -> bool:
    """Return True if a client name is too long or has characters that CLIENT LIST cannot show."""
    return len(name) > MAX_NAME_BYTES or any(not 33 <= byte <= 126 for byte in name)
