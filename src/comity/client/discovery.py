"""Keeps what a client knows of its cluster up to date, on a thread of its own."""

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
"""So often a node is asked while nothing happens."""
ALERT_S = 1.0
"""So often while a node is away, or where nodes are chosen by their load."""
REST_S = 0.1
"""Never more often, however many calls wish for it."""
ANSWER_S = 1.0
"""A node that takes longer to answer is unreachable."""
LOGIN = ("username", "password", "credential_provider")
"""The guide's connections share these options with the client's, and those of TLS."""


class TopologyRefresher:
    """Asks the nodes who is there. like: the options of the client's connections. loads: ask every node."""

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
        """Whether a node has told the routes, or all were asked in vain."""
        self._kind: Any = redis.SSLConnection if secure else redis.Connection
        self._options = {name: like[name] for name in like if name in LOGIN or name.startswith("ssl_")}
        self._loads = loads
        self._lock = threading.Lock()
        self._closed = threading.Event()
        """Set to end the present thread, and while there is none."""
        self._closed.set()

    def begin(self) -> None:
        """Start the thread, unless it runs."""
        with self._lock:
            if self._closed.is_set():
                self._closed = threading.Event()
                threading.Thread(target=_follow, args=(weakref.ref(self), self._closed), daemon=True).start()

    def close(self) -> None:
        """Have the thread end; the next call starts another."""
        self._closed.set()
        self.members.wanted.set()

    @property
    def ready(self) -> bool:
        """Whether calls can begin."""
        return self._looked and not self._closed.is_set()

    def look(self, connections: dict[Member, Any]) -> float:
        """Learn the routes from a node that sees a majority, then ask those in doubt; the time until the next
        look. A node that is cut off says that all others are down, so it is believed last."""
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
        """The nodes and the keyspaces as this node sees them, None where it does not answer."""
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
        del guide  # A client that nobody closes can be collected meanwhile.
        if not closed.wait(REST_S):
            wanted.wait(pause_s)
    for connection in connections.values():
        connection.disconnect()


def _answer(connection: Any, command: str) -> Any:
    """None where the server is Redis itself. Raises `NoPermissionError`."""
    connection.send_command(command)
    try:
        return connection.read_response()
    except NoPermissionError:
        raise
    except redis.ResponseError:
        return None
