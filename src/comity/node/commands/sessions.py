"""Commands for a connection's consistency level, quorum sizes and session token."""

import base64
import binascii
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
from xxhash import xxh3_64_digest

from comity.formats import phrases, resp
from comity.node.clients.command_info import LOCAL
from comity.node.clients.connection import Connection
from comity.node.clients.session import LEVELS, Session
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand
from comity.node.groups.local import LocalReplica
from comity.node.runtime.errors import HELD
from comity.replica import KeyedProtocol

MAX_QUORUM = 1000
MAX_TOKEN_BYTES = 64 << 10
TOKEN_INDEX_BYTES = 8
"""The size of a log-replicated group's session token, which is a log index."""
ROUTES_ENTRY = 0xFFFF_FFFF
"""In an exported token, the key of the entry that says how the node routed keys. No group has this ID."""
UNKNOWN_LEVEL = f"ERR unknown consistency level; use one of {', '.join(LEVELS)}"


@dataclass(eq=False)
class SessionCommands(Commands):
    """The handlers of COMITY.AT, COMITY.CONSISTENCY, COMITY.QUORUM and COMITY.SESSION."""

    metadata: MetadataGroup
    dispatch: Callable[[Connection], None]
    """Executes the commands in a connection's queue."""
    _routes_digest: tuple[int, bytes] = (-1, b"")
    """The last catalogue version for which `_routes_entry` has computed a digest, and that digest."""

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.CONSISTENCY [linearizable|sequential|causal|session|eventual|default]", -1,
                f"{CLIENT_FLAGS} fast", self._consistency, "comity", "7.0.0",
                "Get or set the consistency level of this connection"),
            NodeCommand("COMITY.AT level [QUORUM read write] command [argument]...", -3, CLIENT_FLAGS,
                self._at, "comity", "7.0.0",
                "Execute one command with its own consistency level or quorum sizes",
                complexity="depends on the command"),
            NodeCommand("COMITY.QUORUM [read write]", -1, f"{CLIENT_FLAGS} fast", self._quorum, "comity",
                "7.0.0",
                "Get or set this connection's quorum sizes in quorum keyspaces; 0 uses the keyspace's"),
            NodeCommand("COMITY.SESSION [token]", -1, f"{CLIENT_FLAGS} fast", self._session, "comity",
                "7.0.0", "Return this connection's session token, or resume a session from a token"),
        )  # fmt: skip

    def _at(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle COMITY.AT level [QUORUM read write] command [argument ...]: run one command at
        that level.
        """
        level = args[1].decode("latin-1").lower()
        if level not in LEVELS:
            return resp.error(UNKNOWN_LEVEL)
        inner, quorums = args[2:], (connection.session.read_quorum, connection.session.write_quorum)
        if len(inner) > 3 and inner[0].upper() == b"QUORUM":
            found = _parse_quorums(inner[1], inner[2])
            if found is None:
                return resp.error(f"ERR a quorum must be a number of replicas from 0 to {MAX_QUORUM}")
            inner, quorums = inner[3:], found
        info = self.admission.command_index.find(inner[0])
        if info is None or not (
            info.kind != LOCAL
            or info.name == "comity.siblings"
            or (info.is_search and "readonly" in info.command.flags)
        ):
            return resp.error("ERR COMITY.AT requires a command that accesses keys")
        before = (connection.session.level, connection.session.read_quorum, connection.session.write_quorum)
        connection.session.level, (connection.session.read_quorum, connection.session.write_quorum) = (
            level,
            quorums,
        )
        try:
            connection.dispatch_wrapped(args, inner, self.dispatch)
        finally:
            connection.session.level, connection.session.read_quorum, connection.session.write_quorum = before
        return None

    def _quorum(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.QUORUM [read write]: get or set the connection's quorums; 0 means the keyspace's
        default.
        """
        if len(args) == 1:
            return resp.array(
                [resp.integer(connection.session.read_quorum), resp.integer(connection.session.write_quorum)]
            )
        if len(args) != 3:
            return resp.error("ERR wrong number of arguments for 'comity.quorum' command")
        found = _parse_quorums(args[1], args[2])
        if found is None:
            return resp.error(f"ERR a quorum must be a number of replicas from 0 to {MAX_QUORUM}")
        connection.session.read_quorum, connection.session.write_quorum = found
        return resp.OK

    def _consistency(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.CONSISTENCY [level]: get or set the connection's consistency level."""
        if len(args) == 1:
            return resp.bulk((connection.session.level or self.router.default.level).encode())
        level = args[1].decode("latin-1").lower()
        if level != "default" and level not in LEVELS:
            return resp.error(f"{UNKNOWN_LEVEL}, or default")
        connection.session.level = "" if level == "default" else level
        return resp.OK

    def _session(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.SESSION [token]: export the connection's session token, or merge another into it."""
        if len(args) == 1:
            return resp.bulk(self._export(connection.session))
        if len(args) != 2:
            return resp.error("ERR wrong number of arguments for 'comity.session' command")
        if len(args[1]) > MAX_TOKEN_BYTES:
            return resp.error(f"ERR a {phrases.SESSION_TOKEN} is at most {MAX_TOKEN_BYTES} bytes")
        try:
            data = base64.b64decode(args[1], altchars=b"-_", validate=True)
            tokens = msgspec.msgpack.decode(data, type=dict[int, bytes])
        except binascii.Error, msgspec.MsgspecError:
            return resp.error(f"ERR invalid {phrases.SESSION_TOKEN}; get one with COMITY.SESSION")
        return self._resume(connection.session, tokens)

    def _routes_entry(self, tokens: dict[int, bytes]) -> bytes:
        """Return a digest of the owners and default levels of all keys, after the metadata log's position in
        `tokens`. A node with the same digest can serve the session without reaching that position.
        """
        catalogue = self.metadata.catalogue
        if self._routes_digest[0] != self.metadata.version:
            levels = {name: group.level for name, group in catalogue.keyspaces.items()}
            swaps = sorted(catalogue.swap_epochs.items())
            routes = (catalogue.numbers, catalogue.shard_maps(), catalogue.dropped_with_keys, swaps, levels)
            digest = xxh3_64_digest(msgspec.msgpack.encode(routes, order="deterministic"))
            self._routes_digest = self.metadata.version, digest
        return tokens.get(0, b"") + self._routes_digest[1]

    def _export(self, session: Session) -> bytes:
        session.settle_retired_replica()
        for number, group in self.router.replicas.items():
            if number not in self.router.proxies:
                group.advance_session(session)
        tokens = session.tokens
        if not self.router.is_behind(session):
            tokens = {**tokens, ROUTES_ENTRY: self._routes_entry(tokens)}
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(tokens))

    def _resume(self, session: Session, tokens: dict[int, bytes]) -> bytes:
        """Merge a decoded token into a session, and return the reply."""
        other = Session()
        if tokens.pop(ROUTES_ENTRY, b"") != self._routes_entry(tokens):
            other.awaited_index = int.from_bytes(tokens.get(0, b""), "big")
        may_lack_groups = self.router.is_behind(other)
        joined, must_wait = session.tokens.copy(), False
        for number, token in tokens.items():
            known = self.router.replicas.get(number) or self.router.proxies.get(number)
            before = joined.get(number, b"")
            if known is None:
                if may_lack_groups:  # Otherwise the group is gone, and `GroupSpec.floor` covers its writes.
                    must_wait |= before not in (b"", token)  # Only the group's protocol can merge them.
                    joined[number] = token
                continue
            if known.has_log and len(token) != TOKEN_INDEX_BYTES:
                return resp.error(f"ERR the {phrases.SESSION_TOKEN} belongs to another cluster")
            joins = (
                isinstance(known, LocalReplica)
                or not isinstance(known.protocol, KeyedProtocol)
                or known.protocol.join_tokens is not None
            )
            if not joins and before not in (b"", token):
                return resp.error(
                    f"ERR this connection already has a session in keyspace '{known.keyspace_name}', which "
                    f"this node does not replicate: {phrases.CANNOT_MERGE_TOKENS}, or connect to a replica"
                )
            joined[number] = known.join_tokens(before, token)
        session.awaited_index = max(session.awaited_index, other.awaited_index)
        if must_wait or (may_lack_groups and len(msgspec.msgpack.encode(joined)) > MAX_TOKEN_BYTES):
            return HELD
        session.tokens = joined
        return resp.OK


def _parse_quorums(read: bytes, write: bytes) -> tuple[int, int] | None:
    if not (read.isdigit() and write.isdigit() and len(read) < 5 and len(write) < 5):
        return None
    found = int(read), int(write)
    return found if max(found) <= MAX_QUORUM else None
