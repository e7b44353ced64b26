"""Lets a redis-py connection switch between nodes, for both threads and asyncio."""

import time
from abc import abstractmethod
from typing import Any

import redis

from comity.client import adapter
from comity.client.call import Call
from comity.client.commands import CommandArgs
from comity.client.errors import reply_code
from comity.client.member import Member
from comity.client.near_cache import NearCache
from comity.client.request_ids import RequestIds
from comity.client.retry import RetryState
from comity.client.sessions import Tokens
from comity.client.topology import ClusterTopology
from comity.version import ASK_FOR_ERRORS

SUSPECT_AFTER_S = 0.2
"""After each wait of this length for a reply, the topology refresher is asked to probe the node."""
BLOCKED_SUSPECT_AFTER_S = 2.0
"""The interval between probes of a node during a blocking command such as BLPOP."""
CONNECT_TIMEOUT_S = 1.0
"""The longest wait for a new socket to connect during a call."""
MIN_TIMEOUT_S = 0.001
"""The shortest socket timeout. Zero would make the socket non-blocking."""


class FailoverMixin:
    """Adds failover and per-call deadlines to a redis-py connection.

    Outside a call, such as during a subscription, the connection's own timeouts apply.
    """

    db: Any
    """The database that redis-py selects on each new socket."""
    pack_commands: Any
    socket_connect_timeout: Any
    lookup_timeout_s: float | None = None
    """The time that the call which opens the connection has left for a DNS lookup; None outside a call."""

    def __init__(
        self, *, members: ClusterTopology, level: str, near: NearCache | None = None, **options: Any
    ) -> None:
        super().__init__(**options)
        self.members, self.level = members, level
        self.near = near
        """The near cache (the client-side cache of replies) that reads through this connection, if any."""
        self.member = members.seeds[0]
        """The node that this connection is connected to, or will connect to next."""
        self.client_database = self.db
        """The database of the client, in which every idle connection of its pool is."""
        self.left_database = False
        """Whether the application may have selected another database on this connection."""
        self.request_ids = RequestIds()
        self.tokens_on_node: Tokens = frozenset()
        """The client's session tokens that the node has already received or issued on this connection."""
        self.opened_s = 0.0
        """The monotonic time of the last attempt to open a socket, or 0 if there was none."""
        self.handshake_done = False
        """Whether the consistency level and client tracking have been set up on the current socket."""
        self.in_multi = self.watching = False
        """Whether the application itself has an open MULTI, and an open WATCH, on this connection."""
        self.takes_trace_context = True
        """False once the node has rejected COMITY.TRACE on this socket, or a modal command was sent on it."""
        self.current_call: tuple[Call, RetryState] | None = None
        """The call that is using this connection, with its retry state."""

    # -- implemented separately for threads and asyncio

    @abstractmethod
    def is_open(self) -> bool:
        """Return True if the connection has a socket."""

    @abstractmethod
    def is_broken(self) -> bool:
        """Return True if the node has closed the socket, as far as is detectable without blocking."""

    @abstractmethod
    async def has_pending_input(self) -> bool:
        """Return True if unsolicited data, or the end of the stream, has arrived."""

    @abstractmethod
    async def dial(self) -> None:
        """Connect and authenticate, without retries."""

    @abstractmethod
    async def send(self, packed: Any, within_s: float) -> None:
        """Send the output of `pack_commands`. Fail if that makes no progress for `within_s`."""

    @abstractmethod
    async def read(self, raw: bool, within_s: float) -> Any:
        """Read one reply. After a `redis.TimeoutError`, the next call resumes the same reply.

        With `raw`, the reply is not decoded.
        """

    @abstractmethod
    def drop(self) -> None:
        """Close the socket without waiting."""

    def unsent_bytes(self) -> int:
        """Return how much `send` has left to be written in the background."""
        return 0

    # -- shared

    def switch_to(self, member: Member) -> None:
        """Close the socket, and make `member` the node to which this in-use connection connects next."""
        self.drop()
        self.members.adjust_in_flight(self.member, -1)
        self.members.adjust_in_flight(member, 1)
        self.member = member

    def follow_database_changes(self, call: Call) -> None:
        """Make later sockets select the database that a completed call has left the connection in."""
        self.left_database = True
        if call.transaction:
            return  # A pipeline releases its connection after EXEC.
        for request, reply in zip(call.requests, call.replies, strict=True):
            if not request.info.changes_database or isinstance(reply, Exception):
                continue
            if len(request.args) > 1:
                self.db = int(request.args[1])
            elif self.db or self.client_database:  # RESET has selected database 0.
                self.return_to_client_database()

    def return_to_client_database(self) -> None:
        """Undo the application's SELECT, before another call uses the connection."""
        self.drop()
        self.db, self.left_database = self.client_database, False

    def select_address(self) -> None:
        """Choose the address for a new socket, and reset the state that belonged to the old one."""
        is_spread_subscriber = self.members.spreading is not None and self.current_call is None
        if self.member.unavailable or is_spread_subscriber:
            self.switch_to(self.members.choose())
        self.host, self.port = self.member.host, self.member.port
        self.tokens_on_node = frozenset()
        self.handshake_done = self.in_multi = self.watching = False
        self.takes_trace_context = True
        self.opened_s = time.monotonic()

    async def open(self, retry_state: RetryState) -> None:
        """Connect, set the consistency level, and enable client tracking for a near cache."""
        usual = self.socket_connect_timeout
        within_s = max(
            MIN_TIMEOUT_S, min(CONNECT_TIMEOUT_S, retry_state.remaining_s(), usual or CONNECT_TIMEOUT_S)
        )
        self.socket_connect_timeout = within_s
        self.lookup_timeout_s = max(MIN_TIMEOUT_S, retry_state.remaining_s())
        try:
            with adapter.single_attempt(self):
                await self.dial()
        finally:
            self.socket_connect_timeout, self.lookup_timeout_s = usual, None
        greeting: list[CommandArgs] = [("COMITY.CONSISTENCY", self.level)] if self.level else []
        if self.near is not None:
            self.near.clear()
            adapter.return_invalidations(self)
            greeting.append(("CLIENT", "TRACKING", "ON"))
        await self.send(self.pack_commands([ASK_FOR_ERRORS, *greeting]), within_s)
        await self.reply(raw=True)
        for _ in greeting:
            await self.receive(raw=True)
        self.handshake_done = True

    def apply_invalidation(self, message: Any) -> bool:
        """Pass an invalidation message to the near cache. Returns False for anything else.

        No command that is sent over the near cache's connection is answered with a list.
        """
        if self.near is None or not isinstance(message, list):
            return False
        self.near.invalidate(message[1])
        return True

    async def reply(self, raw: bool) -> Any:
        """Return the next reply. An error reply is returned as an exception, not raised."""
        try:
            return await self.receive(raw)
        except redis.RedisError as error:
            if reply_code(error) is None:
                raise
            return adapter.with_specific_error_class(error)

    async def receive(self, raw: bool) -> Any:
        """Wait for the next reply, applying any near cache invalidations that precede it.

        Raises `redis.TimeoutError` at the call's deadline or after `socket_timeout`, or sooner if the node is
        unavailable and the call can safely fail over.
        """
        assert self.current_call is not None
        call, retry_state = self.current_call
        silence_s, suspect_after_s = retry_state.options.socket_timeout or float("inf"), SUSPECT_AFTER_S
        unsent_bytes, progress_s = 0, time.monotonic()
        while True:
            within_s = max(MIN_TIMEOUT_S, min(suspect_after_s, silence_s, retry_state.remaining_s()))
            try:
                reply = await self.read(raw, within_s)
            except redis.TimeoutError:
                silence_s -= within_s
                before, unsent_bytes = unsent_bytes, self.unsent_bytes()
                if unsent_bytes < before:
                    retry_state.exclude_time_since(progress_s)
                    progress_s = time.monotonic()
                if call.sent and call.blocks and not self.member.unavailable:
                    retry_state.reset_deadline()
                    suspect_after_s = BLOCKED_SUSPECT_AFTER_S
                self.members.suspect(self.member, call.first_key)
                leaves = (call.retryable or not call.sent) and self.members.should_fail_over(self.member)
                if leaves or silence_s <= 0 or retry_state.remaining_s() <= 0:
                    raise
            else:
                if not self.apply_invalidation(reply):
                    return reply
