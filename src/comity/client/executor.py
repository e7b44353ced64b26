"""Executes a client's commands and pipelines: acquires a connection and retries until a final reply."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import redis
from redis.client import NEVER_DECODE
from redis.utils import str_if_bytes

from comity.client.call import Call
from comity.client.commands import Commands, Request, Words
from comity.client.discovery import TopologyRefresher
from comity.client.errors import PASSING, NotDoneError, reply_code
from comity.client.failover import SHORTEST_S, FailoverMixin
from comity.client.near_cache import MISSING, NearCache
from comity.client.options import Options
from comity.client.pool import Pool, PoolWaiter
from comity.client.retry import RetryBudget, RetryState
from comity.client.sessions import SESSION, UNBOUND, Session, Tokens
from comity.client.topology import ClusterTopology, Member, place

GLANCE_S = 0.002
"""How often a call polls for the first topology refresh, or for a permit to connect."""
ELSEWHERE = frozenset({"CLUSTERDOWN", "LOADING"})
"""Error codes after which the retry goes to another node."""
CANNOT_JOIN = "give the token to a new connection"
"""Part of the error from a node that cannot merge two session tokens because it lacks a replica."""
NO_ANSWER = (redis.ConnectionError, redis.TimeoutError)

Parse = Callable[[Any], Awaitable[Any]]
"""Turns a reply into what redis-py returns or raises."""


class CommandExecutor:
    """Routes, sends and retries the commands of a client.

    `like` is the redis-py pool whose options are copied, and `kind` is the connection class.
    """

    def __init__(
        self, like: Any, options: Options, kind: Any, bell: type[PoolWaiter], session: Session
    ) -> None:
        given, encoder = like.connection_kwargs, like.get_encoder()
        seeds = list(map(place, options.nodes)) or [(given["host"], int(given["port"]))]
        self.options, self.session = options, session
        self.members = members = ClusterTopology(seeds, options.balancer, options.zone)
        self.commands = Commands(members, options.level, encoder.encode)
        loads = options.balancer == "resource-based"
        self.guide = TopologyRefresher(members, self.commands, given, secure=kind.secure, loads=loads)
        self.near = near = NearCache(options, members, session, encoder) if options.near_cache else None

        def make(**more: Any) -> Any:
            return kind(members=members, level=options.level, **{**given, **more})

        self.pool = Pool(members, like.max_connections, make, bell)
        self._near_pool = Pool(members, 1, partial(make, near=near, protocol=3), bell)
        self._bell = bell
        self._budget = RetryBudget()

    def close(self, in_use: bool) -> None:
        """Stop the refresher and close the idle connections, or all with `in_use`. The next call reopens
        them.
        """
        self.guide.close()
        self.pool.close(in_use)
        self._near_pool.close(in_use)

    async def begin(self) -> RetryState:
        """Start a call's deadline, and wait for the first topology refresh if necessary."""
        patience = RetryState(self.options, self._budget)
        while not self.guide.ready:
            self.guide.begin()
            if patience.left_s() <= 0:
                raise NotDoneError(
                    f"no node responded within {self.options.call_s:g} s, so the command was not sent; "
                    "check the addresses and that the cluster is running"
                )
            await self._bell().wait(GLANCE_S)
        return patience

    def take(self, member: Member, patience: RetryState) -> Awaitable[FailoverMixin]:
        """Acquire a pooled connection, which the caller must release."""
        return self.pool.take(member, min(self.options.wait_s, patience.left_s()))

    # -- entry points

    async def command(
        self, words: Words, options: Mapping[str, Any], parse: Parse, own: FailoverMixin | None
    ) -> Any:
        """Execute one command, on the dedicated connection `own` if given and otherwise on a pooled one."""
        patience = await self.begin()
        request = self.commands.request(words, NEVER_DECODE in options)
        if own is not None:
            return await parse(await self._on_own(request, own, patience))
        if self.near is not None and options.keys() <= {"keys"} and self.near.takes(request):
            return await self._through(self.near, request, parse, patience)
        connection = await self.take(self.commands.member(request), patience)
        member, began_s = connection.member, time.monotonic()
        try:
            (reply,) = await self.carry_out(Call((request,)), connection, patience)
        finally:
            self.pool.give(connection)
            if not request.facts.blocks:
                member.answered(time.monotonic() - began_s)
        if request.facts.alters:
            self.members.hint()
        return await parse(reply)

    async def _on_own(self, request: Request, connection: FailoverMixin, patience: RetryState) -> Any:
        """Execute a command on a dedicated connection, tracking any WATCH or MULTI that the application
        sends.
        """
        name = str_if_bytes(request.words[0]).upper()
        tied = connection.queuing or connection.watching
        try:
            (reply,) = await self.carry_out(Call((request,), tied=tied), connection, patience)
        except BaseException:
            connection.queuing = connection.watching = False
            raise
        if name in ("EXEC", "DISCARD", "RESET") or (name == "UNWATCH" and not connection.queuing):
            connection.queuing = connection.watching = False
        elif not isinstance(reply, Exception):
            connection.queuing |= name == "MULTI"
            connection.watching |= name == "WATCH"
        return reply

    async def _through(self, near: NearCache, request: Request, parse: Parse, patience: RetryState) -> Any:
        """Serve a read from the near cache, or fetch and cache it over the cache's connection."""
        if (answer := near.look(request.words)) is not MISSING:
            return answer
        connection = await self._near_pool.take(self.commands.member(request), patience.left_s(), moves=False)
        try:
            if connection.is_open() and not await connection.has_news():
                near.no_news()
                if (answer := near.look(request.words)) is not MISSING:
                    return answer
            version = self.session.version
            (reply,) = await self.carry_out(Call((request,)), connection, patience)
            answer = await parse(reply)
            near.keep(request, answer, version)
            return answer
        finally:
            self._near_pool.give(connection)

    async def lend(self) -> FailoverMixin:
        """Return an open connection that redis-py uses directly, such as for a subscription."""
        patience = await self.begin()
        connection = await self.take(self.commands.member(self.commands.request(("PING",))), patience)
        try:
            await self.carry_out(Call(()), connection, patience)
        except BaseException:
            self.pool.give(connection)
            raise
        return connection

    async def token(self) -> str:
        """Return one session token that covers everything this client has seen.

        Linearizable commands leave no token in the session, so every reachable node is asked for its
        position.
        """
        patience, token = await self.begin(), b""
        members = [member for member in self.members.known.values() if not member.away]
        for member in members or [self.members.choose()]:
            connection = await self.take(member, patience)
            try:
                if connection.member is not member:
                    connection.move(member)
                await self.carry_out(Call(()), connection, patience, bound=True)
                (token,) = connection.seen
            finally:
                self.pool.give(connection)
        return token.decode()

    # -- attempts

    async def carry_out(
        self, call: Call, connection: FailoverMixin, patience: RetryState, *, bound: bool = False
    ) -> list[Any]:
        """Retry a call until it completes or its deadline or retries run out, and return its replies.

        With `bound`, session tokens are exchanged even if the call does not need them.
        """
        connection.serving = call, patience
        try:
            while (error := await self._attempt(call, connection, patience, bound)) is not None:
                pause_s = patience.pause_s()
                if pause_s is None:
                    raise call.failure(error)
                await self._bell().wait(pause_s)
        except BaseException:
            connection.drop()  # Replies may still arrive, and the next call would mistake them for its own.
            raise
        finally:
            connection.serving = None
            if self.near is not None and connection.near is None:
                self.session.advance()
        return call.replies

    async def _attempt(
        self, call: Call, connection: FailoverMixin, patience: RetryState, bound: bool
    ) -> Exception | None:
        """Make one attempt. Return the error to retry after, or None if the call is complete."""
        members, call.sent = self.members, False
        try:
            if not self._is_fit(connection, call):
                await self._open(connection, call, patience)
            if bound or (self._needs_tokens(call.requests) and not connection.queuing):
                replies = await self._exchange_in_session(call, connection, patience)
            else:
                await self._send(call, connection, patience)
                replies = await self._replies(call, connection)
        except redis.RedisError as error:
            code = reply_code(error)
            lost = code is None and isinstance(error, NO_ANSWER)
            if not (lost or code in PASSING or CANNOT_JOIN in str(error)):
                if call.unknown or (call.sent and call.writes):
                    call.unknown = True
                    raise call.failure(error) from error
                raise
            members.doubt(connection.member)
            connection.move(members.choose(but=connection.member))
            call.lost(error)
            return error
        refusal = call.answered(replies, connection.numbers, members)
        if refusal is not None:
            members.doubt(connection.member)
            if reply_code(refusal) in ELSEWHERE:
                connection.move(members.choose(but=connection.member))
        return refusal

    def _is_fit(self, connection: FailoverMixin, call: Call) -> bool:
        """Return True if the connection needs no reopening. Reads skip the liveness check, as they
        can retry.
        """
        if not connection.is_open() or not connection.greeted:
            return False
        if (call.writes or not call.requests) and connection.is_broken():
            return False
        return call.tied or not self.members.should_leave(connection.member)

    async def _open(self, connection: FailoverMixin, call: Call, patience: RetryState) -> None:
        if call.tied:
            raise redis.ConnectionError(
                "the connection closed during a transaction; start the transaction again"
            )
        connection.drop()
        if connection.near is not None and connection.opened_s:
            self.members.hint()  # A notification that a consistency level has changed may have been lost.
        while True:
            connection.aim()
            door = connection.member.door
            if door.acquire(blocking=False):
                break
            if patience.left_s() <= 0:
                raise redis.TimeoutError(f"Timeout connecting to {connection.member.name}")
            await self._bell().wait(GLANCE_S)
        try:
            await connection.open(patience)
        finally:
            door.release()

    async def _send(
        self, call: Call, connection: FailoverMixin, patience: RetryState, tokens: Tokens | None = None
    ) -> None:
        """Send a call. With `tokens`, send them first and request a new session token afterwards."""
        commands = call.words(connection.numbers)
        if tokens is not None:
            commands = [*((SESSION, token) for token in tokens), *commands, (SESSION,)]
        packed = connection.pack_commands(commands)
        call.sent = True
        await connection.send(packed, max(SHORTEST_S, patience.left_s()))

    async def _replies(self, call: Call, connection: FailoverMixin) -> list[Any]:
        if call.transaction:
            return [await connection.reply(False) for _ in range(len(call.requests) + 2)]
        replies = [await connection.reply(request.raw) for request in call.requests]
        if connection.near is not None:
            connection.near.arrived(call.requests[0])
        return replies

    # -- the session

    def _needs_tokens(self, requests: Sequence[Request]) -> bool:
        members, level = self.members, self.options.level
        if level:
            return level not in UNBOUND and any(request.facts.data for request in requests)
        if members.outdated and members.levels:
            return any(request.facts.data for request in requests)
        return not members.levels <= UNBOUND and any(
            request.facts.data
            if request.group is None
            else members.keyspace_of(request.keys[0]).level not in UNBOUND
            for request in requests
        )

    async def _exchange_in_session(
        self, call: Call, connection: FailoverMixin, patience: RetryState
    ) -> list[Any]:
        """Execute a call after making the node catch up with everything this session has seen."""
        session = self.session
        missing = session.tokens - connection.seen
        may_be_refused = not session.tokens or session.foreign or (missing and not self.members.all_logged)
        if call.writes and may_be_refused:  # A rejected token must be detected before the write is sent.
            await self._exchange_in_session(Call(()), connection, patience)
            missing = frozenset()
        await self._send(call, connection, patience, missing)
        for token in missing:
            if isinstance(refusal := await connection.reply(True), Exception):
                if "session token" in str(refusal):
                    session.refused(token)
                raise refusal
        replies = await self._replies(call, connection)
        token = await connection.receive(True)
        session.saw(missing | connection.seen, token)
        connection.seen = frozenset({token})
        return replies


class ExecutorMixin:
    """The cluster-related properties that the threaded and the asyncio client share."""

    connection: Any
    connection_pool: Any
    _travels = False
    """Whether the connection pool has a `CommandExecutor`."""

    def _is_plain(self) -> bool:
        """Return True if the client uses a plain redis-py pool or connection, without cluster routing."""
        return not self._travels or not (
            self.connection is None or isinstance(self.connection, FailoverMixin)
        )

    @property
    def caller(self) -> CommandExecutor:
        """The object that routes and retries commands. Applications do not need it."""
        if not self._travels:
            raise AttributeError(
                "this client uses a plain redis-py connection pool and has no cluster routing"
            )
        caller: CommandExecutor = self.connection_pool.caller
        return caller

    @property
    def near(self) -> NearCache | None:
        """The near cache, with the counters `hits`, `misses` and `size` (bytes); None if it is disabled."""
        return self.connection_pool.caller.near if self._travels and self.connection is None else None

    @property
    def gauges(self) -> dict[str, float]:
        """Pool statistics: `open`, `free` and `in_use` connections, `waiting` calls, `longest_wait_s`."""
        return self.caller.pool.gauges if self._travels else {}
