"""Refreshes the client's view of the cluster topology on a background thread."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping
from typing import Any

import redis
from redis.exceptions import NoPermissionError

from comity.client.commands import Commands
from comity.client.topology import ClusterTopology, Member

EVERY_S = 10.0
"""The refresh interval while the cluster is healthy."""
ALERT_S = 1.0
"""The refresh interval while a node is down or a leader is missing, or when balancing by reported load."""
REST_S = 0.1
"""The minimum time between refreshes, however many calls request one."""
ANSWER_S = 1.0
"""A node that takes longer than this to reply counts as unreachable."""
LOGIN = ("username", "password", "credential_provider")
"""The client options, besides TLS, that the refresher's own connections inherit."""


class TopologyRefresher:
    """Polls nodes with COMITY.ROUTES and updates a `ClusterTopology`.

    `like` has the options of the client's connections. With `loads`, every node is polled for its latency.
    """

    def __init__(
        self,
        members: ClusterTopology,
        commands: Commands,
        like: Mapping[str, Any],
        *,
        secure: bool,
        loads: bool,
    ) -> None:
        self.members, self.commands = members, commands
        self._looked = False
        """Whether a node has returned the routes, or all nodes have been tried."""
        self._kind: Any = redis.SSLConnection if secure else redis.Connection
        self._options = {name: like[name] for name in like if name in LOGIN or name.startswith("ssl_")}
        self._loads = loads
        self._lock = threading.Lock()
        self._closed = threading.Event()
        """Set to stop the current thread, and while no thread is running."""
        self._closed.set()

    def begin(self) -> None:
        """Start the thread unless it is running."""
        with self._lock:
            if self._closed.is_set():
                self._closed = threading.Event()
                threading.Thread(target=_follow, args=(weakref.ref(self), self._closed), daemon=True).start()

    def close(self) -> None:
        """Stop the thread. The client's next call starts a new one."""
        self._closed.set()
        self.members.wanted.set()

    @property
    def ready(self) -> bool:
        """Whether the refresher is running and has completed its first refresh."""
        return self._looked and not self._closed.is_set()

    def look(self, connections: dict[Member, Any]) -> float:
        """Refresh the routes and probe suspected nodes. Return the seconds until the next refresh.

        A partitioned node reports all others as down, so a node that sees a majority is preferred.
        """
        members, hints = self.members, self.members.hints
        most, settled = -1, False
        for member in sorted(members.everyone(), key=lambda member: (member.away, member.doubted)):
            suspect = member.doubted or (member.unreachable and member.name in members.known)
            if settled and (member.down or not (suspect or self._loads)):
                continue
            routes = self._ask(member, connections)
            if routes is None or settled:
                continue
            nodes, keyspaces = routes
            up = sum(node[-1] for node in nodes)
            settled = 2 * up > len(nodes) or not nodes
            if up > most:
                most = up
                members.learn(nodes, keyspaces)
                members.hints_followed = hints
                self._looked = True
        self._looked = True
        for gone in connections.keys() - members.everyone():
            connections.pop(gone).disconnect()
        leaderless = any(
            each.logged and len(each.leaders) < len(each.holders) for each in members.keyspaces.values()
        )
        alert = self._loads or leaderless or any(member.away for member in members.known.values())
        return ALERT_S if alert else EVERY_S

    def _ask(self, member: Member, connections: dict[Member, Any]) -> tuple[Any, Any] | None:
        """Return the nodes and keyspaces as this node sees them, or None if it does not respond."""
        if member not in connections:
            times = {"socket_timeout": ANSWER_S, "socket_connect_timeout": ANSWER_S}
            connections[member] = self._kind(
                host=member.host, port=member.port, protocol=2, **times, **self._options
            )
        connection, member.doubted = connections[member], False
        try:
            routes = _answer(connection, "COMITY.ROUTES")
            if not self.commands.learned:
                self._learn_commands(connection)
        except NoPermissionError:
            routes = None
        except (redis.RedisError, OSError):
            connection.disconnect()
            member.unreachable = True
            return None
        member.unreachable = False
        if routes is None:
            return (), ()
        nodes, keyspaces, (_, count, took_us) = routes
        member.says(count, took_us)
        return nodes, keyspaces

    def _learn_commands(self, connection: Any) -> None:
        try:
            self.commands.learn(_answer(connection, "COMMAND") or ())
        except NoPermissionError:
            self.commands.learn(())


def _follow(reference: weakref.ref[TopologyRefresher], closed: threading.Event) -> None:
    connections: dict[Member, Any] = {}
    while (guide := reference()) is not None and not closed.is_set():
        wanted = guide.members.wanted
        wanted.clear()
        pause_s = guide.look(connections)
        del guide  # Drop the reference, so that an unclosed client can be garbage-collected.
        if not closed.wait(REST_S):
            wanted.wait(pause_s)
    for connection in connections.values():
        connection.disconnect()


def _answer(connection: Any, command: str) -> Any:
    """Send a command and return its reply, or None for an error reply, such as plain Redis gives.

    Raises `NoPermissionError`.
    """
    connection.send_command(command)
    try:
        return connection.read_response()
    except NoPermissionError:
        raise
    except redis.ResponseError:
        return None
