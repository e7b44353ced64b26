"""Refreshes the client's view of the cluster topology in the background.

A refresh is written once, as a coroutine. `ThreadRefresher` runs it on a thread, where it never suspends, and
`async_discovery` on the event loop.
"""

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any, Protocol

import redis
from redis.exceptions import NoPermissionError

from comity.client.commands import CommandRouter
from comity.client.errors import TRANSIENT_ERRORS, reply_code
from comity.client.member import Member
from comity.client.server_check import server_check_in
from comity.client.topology import ClusterTopology
from comity.pooling.blocking import run_blocking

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


class Probe(Protocol):
    """The refresher's own connection to a node, which connects on first use."""

    async def send(self, *command: str | bytes) -> None:
        """Send a command, after connecting and logging in if necessary."""

    async def receive(self) -> Any:
        """Return the reply. Raises `redis.TimeoutError` if the node is silent for `REPLY_TIMEOUT_S`."""

    def drop(self) -> None:
        """Close the socket without waiting."""


class TopologyRefresher(ABC):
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
        self._secure = secure
        self._options = {
            name: like[name] for name in like if name in LOGIN_OPTIONS or name.startswith("ssl_")
        } | {"redis_connect_func": server_check_in(like)}
        self._polls_latency = loads
        self._denied_key: bytes | None = None
        """The last key that the user was not allowed to probe. Each attempt would be logged as a denial."""

    @abstractmethod
    def start(self) -> None:
        """Start refreshing, unless that is under way."""

    @abstractmethod
    def close(self) -> None:
        """Stop refreshing. The client's next call starts it again."""

    @property
    @abstractmethod
    def ready(self) -> bool:
        """Whether the refresher is running and has completed its first refresh."""

    @property
    def is_on_another_loop(self) -> bool:
        """Whether it last ran on an event loop other than the caller's, as did the client's connections."""
        return False

    @abstractmethod
    def _new_probe(self, member: Member) -> Probe: ...

    async def refresh(self, probes: dict[Member, Probe]) -> float:
        """Fetch the routing table and probe suspected nodes. Return the seconds until the next refresh.

        A partitioned node reports all others as down, so a node that sees a majority is preferred.
        """
        members, hints = self.members, self.members.change_hints
        max_up, settled = -1, False
        for member in sorted(members.all_nodes(), key=lambda member: (member.unavailable, member.suspected)):
            suspect = member.suspected or (member.unreachable and member.name in members.member_by_address)
            if settled and (member.down or not (suspect or self._polls_latency)):
                continue
            routes = await self._fetch_routes(member, probes)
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
        if members.spreading is not None:
            await members.spreading.find_lag(partial(self._keeps_up, members.spreading.probe_key, probes))
        known = members.all_nodes()
        for gone in [member for member in probes if member not in known]:
            probes.pop(gone).drop()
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
        kind: Any = redis.SSLConnection if self._secure else redis.Connection
        return kind(host=member.host, port=member.port, protocol=2, **times, **self._options)

    def _probe_of(self, member: Member, probes: dict[Member, Probe]) -> Probe:
        if member not in probes:
            probes[member] = self._new_probe(member)
        return probes[member]

    async def _keeps_up(self, key: bytes, probes: dict[Member, Probe], member: Member) -> bool:
        """Return whether a node answers a read of `key` in time, or the user may not ask."""
        if key == self._denied_key:
            return True
        probe = self._probe_of(member, probes)
        try:
            await probe.send("EXISTS", key)
            await probe.receive()
        except NoPermissionError:
            self._denied_key = key
        except (redis.RedisError, OSError) as error:
            probe.drop()
            return reply_code(error) not in (None, *TRANSIENT_ERRORS)
        return True

    async def _fetch_routes(self, member: Member, probes: dict[Member, Probe]) -> tuple[Any, Any] | None:
        """Return the nodes and keyspaces as this node sees them, or None if it does not respond."""
        probe, member.suspected = self._probe_of(member, probes), False
        try:
            routes = await _query(probe, "COMITY.ROUTES")
            if not self.commands.table_loaded:
                await self._load_command_table(probe)
        except NoPermissionError:
            routes = None
        except (redis.RedisError, OSError) as error:
            probe.drop()
            # A node that rejects SELECT is up. Each call reports that error itself.
            member.unreachable = reply_code(error) != "ERR"
            return None
        member.unreachable = False
        if routes is None:
            return (), ()
        nodes, keyspaces, (_, count, took_us) = routes
        member.record_report(count, took_us)
        return nodes, keyspaces

    async def _load_command_table(self, probe: Probe) -> None:
        try:
            self.commands.load_command_table(await _query(probe, "COMMAND") or ())
        except NoPermissionError:
            self.commands.load_command_table(())


async def _query(probe: Probe, command: str) -> Any:
    """Send a command and return its reply, or None for an error reply, such as plain Redis gives.

    Raises `NoPermissionError`, and the errors of the login.
    """
    await probe.send(command)
    try:
        return await probe.receive()
    except NoPermissionError:
        raise
    except redis.ResponseError:
        return None


class _BlockingProbe:
    def __init__(self, connection: Any) -> None:
        self._connection = connection

    async def send(self, *command: str | bytes) -> None:
        self._connection.send_command(*command)

    async def receive(self) -> Any:
        return self._connection.read_response()

    def drop(self) -> None:
        self._connection.disconnect()


class ThreadRefresher(TopologyRefresher):
    """Refreshes on a thread of its own."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._lock = threading.Lock()
        self._closed = threading.Event()
        """The refresh thread's stop signal. It stays set while no thread is running; `start` creates a new
        event for each thread.
        """
        self._closed.set()

    def start(self) -> None:
        with self._lock:
            if not self._closed.is_set():
                return
            closed = self._closed = threading.Event()
        # Under gevent this switches greenlets, and a lock from before the patching would then block them all.
        threading.Thread(target=_refresh_loop, args=(weakref.ref(self), closed), daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self.members.refresh_requested.set()

    @property
    def ready(self) -> bool:
        return self._refreshed and not self._closed.is_set()

    def _new_probe(self, member: Member) -> Probe:
        return _BlockingProbe(self.connection_to(member, REPLY_TIMEOUT_S))


def _refresh_loop(reference: weakref.ref[ThreadRefresher], closed: threading.Event) -> None:
    probes: dict[Member, Probe] = {}
    while (refresher := reference()) is not None and not closed.is_set():
        wanted = refresher.members.refresh_requested
        wanted.clear()
        pause_s = run_blocking(refresher.refresh(probes))
        del refresher  # Drop the reference, so that an unclosed client can be garbage-collected.
        if not closed.wait(MIN_REFRESH_INTERVAL_S):
            wanted.wait(pause_s)
    for probe in probes.values():
        probe.drop()
