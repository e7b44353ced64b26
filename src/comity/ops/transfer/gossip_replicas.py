"""Reaches the keys of a comity destination that gossip has not brought to the import's own node.

A node lists only its own keys of a `gossip` keyspace, and DEL removes only the writes that it has seen. So
every other node is asked directly. One that does not answer is reported, and does not stop the import.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

import redis

from comity.observe.status import decode_status
from comity.ops.transfer.connection import BulkConnection, Command, is_error
from comity.ops.transfer.report import NO_DATABASE, ImportReport
from comity.ops.transfer.servers import parse_address
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import TargetLinks

SCAN_KEYS = 1000
TIMEOUTS = {"socket_connect_timeout": 2.0, "socket_timeout": 10.0}
STATUS = (b"COMITY.STATUS",)


class GossipReplicas:
    """The other nodes of the destination. Call it only while no write is in flight."""

    def __init__(self, links: TargetLinks, limits: TargetLimits, report: ImportReport) -> None:
        self._links, self._limits, self._report = links, limits, report
        self._addresses: dict[str, str] = {}
        """The Redis address of each other member, by node ID."""
        self._identity: object = None
        self._missed: set[str] = set()
        """The nodes that may have keys which were not listed or deleted."""

    def keys(self, database: int, match: bytes) -> Iterator[list[bytes]]:
        """Yield the other nodes' gossip keys of a database in batches. Some may not match the pattern."""
        names = self._limits.gossip_keyspaces().get(database, [])
        if names:
            self._find_members()
        for node in list(self._addresses) if names else ():
            try:
                with closing(self._connect(node, database)) as connection:
                    for name in names:
                        is_named = name != self._limits.keyspace_of(database, b"")
                        yield from _scan(connection, name + b":*" if is_named else match)
            except redis.RedisError as error:
                self._miss(node, error)

    def delete(self, database: int, keys: Sequence[bytes]) -> None:
        """Delete those keys that are in a gossip keyspace on the other nodes."""
        names = self._limits.gossip_keyspaces().get(database, [])
        commands = [(b"DEL", key) for key in keys if self._limits.keyspace_of(database, key) in names]
        for node in sorted(self._addresses.keys() - self._missed) if commands else ():
            try:
                with closing(self._connect(node, database)) as connection:
                    _require(connection, commands)
            except redis.RedisError as error:
                self._miss(node, error)

    def have_returned(self) -> bool:
        """Return whether a missed node answers again or was removed. Then list the keys again."""
        if not self._missed:
            return False
        self._find_members()
        returned = {node for node in self._missed if node not in self._addresses or self._answers(node)}
        for node in returned:
            self._report.withdraw_rejection(NO_DATABASE, _label(node))
        self._missed -= returned
        return bool(returned)

    def _find_members(self) -> None:
        if is_error(reply := self._links.call(0, STATUS)):
            raise reply
        status = decode_status(reply)
        self._identity = status.identity
        self._addresses = {str(node): each.redis for node, each in status.addresses.items()}
        self._addresses.pop(str(status.node), None)

    def _connect(self, node: str, database: int) -> BulkConnection:
        """Connect to a node. From this machine, its address may lead to another cluster."""
        servers, address = self._links.servers, self._addresses[node]
        if not address:
            raise redis.ConnectionError("it has no Redis address")
        options = servers.options_for(parse_address(address, servers.seed[0]), database)
        connection = BulkConnection(options | TIMEOUTS)
        try:
            status = decode_status(_require(connection, [STATUS])[0])
            if (str(status.node), status.identity) != (node, self._identity):
                raise redis.ConnectionError(f"another server answers at {address}")
            _require(connection, [(b"PING",), *self._links.greetings])
        except redis.RedisError:
            connection.close()
            raise
        return connection

    def _answers(self, node: str) -> bool:
        try:
            self._connect(node, 0).close()
        except redis.RedisError:
            return False
        return True

    def _miss(self, node: str, error: Exception) -> None:
        self._missed.add(node)
        reason = f"this node of the destination may have gossip keys that the source lacks: {error}"
        self._report.reject(NO_DATABASE, _label(node), reason)


def _label(node: str) -> bytes:
    return f"node {node}".encode()


def _scan(connection: BulkConnection, pattern: bytes) -> Iterator[list[bytes]]:
    cursor = b"0"
    while True:
        scan = b"SCAN", cursor, b"MATCH", pattern, b"COUNT", b"%d" % SCAN_KEYS
        ((cursor, keys),) = _require(connection, [scan])
        yield keys
        if cursor == b"0":
            return


def _require(connection: BulkConnection, commands: Sequence[Command]) -> list[Any]:
    """Return the replies to commands. Raise the first error reply."""
    replies = connection.pipeline(commands)
    for error in filter(is_error, replies):
        raise error
    return replies
