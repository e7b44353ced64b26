"""What a connection of redis-py needs to go from node to node, with threads or with asyncio."""

from __future__ import annotations

import time
from abc import abstractmethod
from typing import Any

import redis

from comity.client import adapter
from comity.client.call import Call
from comity.client.commands import Words
from comity.client.errors import reply_code
from comity.client.near_cache import NearCache
from comity.client.request_ids import RequestIds
from comity.client.retry import RetryState
from comity.client.sessions import Tokens
from comity.client.topology import ClusterTopology, Member

DOUBT_S = 0.2
"""Whenever a node has been silent for so long, the guide is to see whether it lives."""
BLOCKED_DOUBT_S = 2.0
"""The same during a command such as BLPOP."""
DIAL_S = 1.0
"""So long a node may take to accept a connection."""
SHORTEST_S = 0.001
"""No timeout is shorter: to a socket, zero means something else."""


class FailoverMixin:
    """Mixed into redis-py's connections. Outside a call, as for a subscription, their own timeouts hold."""

    pack_commands: Any
    socket_connect_timeout: Any

    def __init__(
        self, *, members: ClusterTopology, level: str, near: NearCache | None = None, **options: Any
    ) -> None:
        super().__init__(**options)
        self.members, self.level = members, level
        self.near = near
        """The cache that reads through this connection."""
        self.member = members.seeds[0]
        self.numbers = RequestIds()
        self.seen: Tokens = frozenset()
        """The token of the session that the node knows of this connection."""
        self.opened_s = 0.0
        self.greeted = False
        """Whether the node has been told the level."""
        self.queuing = self.watching = False
        """Whether the application itself has sent MULTI, and WATCH."""
        self.serving: tuple[Call, RetryState] | None = None
        """The call that uses it now."""

    # -- what threads and asyncio do differently

    @abstractmethod
    def is_open(self) -> bool:
        """Whether it has a socket."""

    @abstractmethod
    def is_broken(self) -> bool:
        """Whether the node has closed that socket, as far as can be told without waiting."""

    @abstractmethod
    async def has_news(self) -> bool:
        """Whether something has arrived that nobody has read, be it the end."""

    @abstractmethod
    async def dial(self) -> None:
        """Connect and log in, once."""

    @abstractmethod
    async def send(self, packed: Any, within_s: float) -> None:
        """Send what `pack_commands` has made."""

    @abstractmethod
    async def read(self, raw: bool, within_s: float) -> Any:
        """Read one reply. After `redis.TimeoutError` the next call goes on where this one was."""

    @abstractmethod
    def drop(self) -> None:
        """Close the socket without waiting."""

    # -- what they share

    def move(self, member: Member) -> None:
        """Speak to another node from now on. The connection is in use."""
        self.drop()
        self.members.count(self.member, -1)
        self.members.count(member, 1)
        self.member = member

    def aim(self) -> None:
        """Choose the address for a new socket, and forget what belonged to the old one."""
        if self.member.away:
            self.move(self.members.choose())
        self.host, self.port = self.member.host, self.member.port
        self.seen = frozenset()
        self.greeted = self.queuing = self.watching = False
        self.opened_s = time.monotonic()

    async def open(self, patience: RetryState) -> None:
        """Connect, and tell the node what reads promise."""
        usual = self.socket_connect_timeout
        within_s = max(SHORTEST_S, min(DIAL_S, patience.left_s(), usual or DIAL_S))
        self.socket_connect_timeout = within_s
        try:
            with adapter.single_attempt(self):
                await self.dial()
        finally:
            self.socket_connect_timeout = usual
        greeting: list[Words] = [("COMITY.CONSISTENCY", self.level)] if self.level else []
        if self.near is not None:
            self.near.forget()
            adapter.return_invalidations(self)
            greeting.append(("CLIENT", "TRACKING", "ON"))
        await self.send(self.pack_commands(greeting), within_s)
        for _ in greeting:
            await self.receive(raw=True)
        self.greeted = True

    def apply_invalidation(self, message: Any) -> bool:
        """Pass an invalidation message to the near cache. Returns False for anything else.

        No command that is sent over the near cache's connection is answered with a list.
        """
        if self.near is None or not isinstance(message, list):
            return False
        self.near.changed(message[1])
        return True

    async def reply(self, raw: bool) -> Any:
        """The next reply; an error reply is returned as an exception."""
        try:
            return await self.receive(raw)
        except redis.RedisError as error:
            if reply_code(error) is None:
                raise
            return adapter.classified(error)

    async def receive(self, raw: bool) -> Any:
        """Wait for a reply until the deadline, or until the node is away and the call can go elsewhere."""
        assert self.serving is not None
        call, patience = self.serving
        silence_s, doubt_s = patience.options.socket_timeout or float("inf"), DOUBT_S
        while True:
            within_s = max(SHORTEST_S, min(doubt_s, silence_s, patience.left_s()))
            try:
                reply = await self.read(raw, within_s)
            except redis.TimeoutError:
                silence_s -= within_s
                if call.sent and call.blocks and not self.member.away:
                    patience.renew()
                    doubt_s = BLOCKED_DOUBT_S
                self.members.doubt(self.member)
                leaves = (call.repeatable or not call.sent) and self.members.should_leave(self.member)
                if leaves or silence_s <= 0 or patience.left_s() <= 0:
                    raise
            else:
                if not self.apply_invalidation(reply):
                    return reply
