"""Refreshes the client's view of the cluster topology on a background thread."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping
from typing import Any

import redis
from redis.exceptions import NoPermissionError

from comity.client.commands import CommandRouter
from comity.client.errors import reply_code
from comity.client.server_check import server_check_in
from comity.client.topology import ClusterTopology, Member

REFRESH_INTERVAL_S = 10.0
"""The refresh interval while the cluster is healthy."""
FAST_REFRESH_INTERVAL_S = 1.0
"""The refresh interval while a node is down or a leader is missing, or when balancing by reported load."""
MIN_REFRESH_INTERVAL_S = 0.1
"""The minimum time between refreshes, however many calls request one."""
REPLY_TIMEOUT_S = 1.0
"""A node that takes longer than this to reply counts as unreachable."""
LOGIN_OPTIONS = ("username", "password", "credential_provider", "db")
"""The client options, besides TLS, that the refresher's connections inherit. `db` is included because
COMITY.ROUTES describes only the selected database.
"""


class TopologyRefresher:
    """Polls nodes with COMITY.ROUTES and updates a `ClusterTopology`.

    `like` holds the options of the client's connections, from which the login and TLS options are copied.
    With `loads`, each refresh polls every node that is up, to learn its latency.
    """

    def __init__(
        self,
        members: ClusterTopology,
        commands: CommandRouter,
        like: Mapping[str, Any],
        *,
        secure: bool,
        loads: bool,
    ) -> None:
        self.members, self.commands = members, commands
        self._refreshed = False
        """Whether a node has returned its routing table, or all nodes have been tried."""
        self._connection_class: Any = redis.SSLConnection if secure else redis.Connection
        self._options = {
            name: like[name] for name in like if name in LOGIN_OPTIONS or name.startswith("ssl_")
        } | {"redis_connect_func": server_check_in(like)}
        self._polls_latency = loads
        self._lock = threading.Lock()
        self._closed = threading.Event()
        """The refresh thread's stop signal. It stays set while no thread is running; `start` creates a new
        event for each thread.
        """
        self._closed.set()

    def start(self) -> None:
        """Start the thread unless it is running."""
        with self._lock:
            if not self._closed.is_set():
                return
            closed = self._closed = threading.Event()
        # Under gevent this switches greenlets, and a lock from before the patching would then block them all.
        threading.Thread(target=_refresh_loop, args=(weakref.ref(self), closed), daemon=True).start()

    def close(self) -> None:
        """Stop the thread. The client's next call starts a new one."""
        self._closed.set()
        self.members.refresh_requested.set()

    @property
    def ready(self) -> bool:
        """Whether the refresher is running and has completed its first refresh."""
        return self._refreshed and not self._closed.is_set()

    def refresh(self, connections: dict[Member, Any]) -> float:
        """Fetch the routing table and probe suspected nodes. Return the seconds until the next refresh.

        A partitioned node reports all others as down, so a node that sees a majority is preferred.
        """
        members, hints = self.members, self.members.change_hints
        max_up, settled = -1, False
        for member in sorted(members.all_nodes(), key=lambda member: (member.unavailable, member.suspected)):
            suspect = member.suspected or (member.unreachable and member.name in members.member_by_address)
            if settled and (member.down or not (suspect or self._polls_latency)):
                continue
            routes = self._fetch_routes(member, connections)
            if routes is None or settled:
                continue
            nodes, keyspaces = routes
            up = sum(node[-1] for node in nodes)
            settled = 2 * up > len(nodes) or not nodes
            if up > max_up:
                max_up = up
                members.update(nodes, keyspaces)
                members.change_hints_handled = hints
                self._refreshed = True
        self._refreshed = True
        for gone in connections.keys() - members.all_nodes():
            connections.pop(gone).disconnect()
        leaderless = any(
            each.logged and len(each.leaders) < len(each.replicas) for each in members.keyspaces.values()
        )
        alert = (
            self._polls_latency
            or leaderless
            or any(member.unavailable for member in members.member_by_address.values())
        )
        return FAST_REFRESH_INTERVAL_S if alert else REFRESH_INTERVAL_S

    def connection_to(self, member: Member, timeout_s: float) -> Any:
        """Return a blocking redis-py connection with the client's login, which connects on first use."""
        times = {"socket_timeout": timeout_s, "socket_connect_timeout": timeout_s}
        return self._connection_class(
            host=member.host, port=member.port, protocol=2, **times, **self._options
        )

    def _fetch_routes(self, member: Member, connections: dict[Member, Any]) -> tuple[Any, Any] | None:
        """Return the nodes and keyspaces as this node sees them, or None if it does not respond."""
        if member not in connections:
            connections[member] = self.connection_to(member, REPLY_TIMEOUT_S)
        connection, member.suspected = connections[member], False
        try:
            routes = _query(connection, "COMITY.ROUTES")
            if not self.commands.table_loaded:
                self._load_command_table(connection)
        except NoPermissionError:
            routes = None
        except (redis.RedisError, OSError) as error:
            connection.disconnect()
            # A node that rejects SELECT is up. Each call reports that error itself.
            member.unreachable = reply_code(error) != "ERR"
            return None
        member.unreachable = False
        if routes is None:
            return (), ()
        nodes, keyspaces, (_, count, took_us) = routes
        member.record_report(count, took_us)
        return nodes, keyspaces

    def _load_command_table(self, connection: Any) -> None:
        try:
            self.commands.load_command_table(_query(connection, "COMMAND") or ())
        except NoPermissionError:
            self.commands.load_command_table(())


def _refresh_loop(reference: weakref.ref[TopologyRefresher], closed: threading.Event) -> None:
    connections: dict[Member, Any] = {}
    while (refresher := reference()) is not None and not closed.is_set():
        wanted = refresher.members.refresh_requested
        wanted.clear()
        pause_s = refresher.refresh(connections)
        del refresher  # Drop the reference, so that an unclosed client can be garbage-collected.
        if not closed.wait(MIN_REFRESH_INTERVAL_S):
            wanted.wait(pause_s)
    for connection in connections.values():
        connection.disconnect()


def _query(connection: Any, command: str) -> Any:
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
