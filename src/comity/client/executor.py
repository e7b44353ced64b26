"""Executes a client's commands and pipelines: acquires a connection and retries until a final reply."""

import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import redis
from redis.client import NEVER_DECODE
from redis.utils import str_if_bytes

from comity.client import adapter
from comity.client.call import Call
from comity.client.commands import CommandArgs, CommandRouter, Request
from comity.client.discovery import ThreadRefresher, TopologyRefresher
from comity.client.errors import INDETERMINATE, TRANSIENT_ERRORS, NotDoneError, reply_code
from comity.client.failover import MIN_TIMEOUT_S, FailoverMixin
from comity.client.member import Member
from comity.client.near_cache import MISSING, NearCache
from comity.client.options import Options
from comity.client.pool import Pool
from comity.client.retry import REPEAT_AFTER_S, RetryBudget, RetryState
from comity.client.sessions import SESSION_COMMAND, TOKENLESS_LEVELS, Session, Tokens
from comity.client.topology import ClusterTopology, parse_address
from comity.client.tracing import OPENTELEMETRY, TRACE_COMMAND, CallTracer
from comity.formats import phrases
from comity.observe.trace_context import ACTIVE_SPAN
from comity.parsing.addresses import is_loopback
from comity.pooling.waiters import Waiter

POLL_INTERVAL_S = 0.002
"""How often a call checks whether the first topology refresh has finished, or whether a node's limit on
concurrent connection attempts lets it connect.
"""
FAILOVER_ERRORS = frozenset({"CLUSTERDOWN", "LOADING"})
"""Error codes after which the retry goes to another node."""
NO_PROGRESS = TRANSIENT_ERRORS | {INDETERMINATE}
"""The error codes of replies for which the wait counts against the deadline of a pipeline."""
POOLED_SELECT_ERROR = (
    "SELECT would change only one connection of the pool, so it was not sent; "
    "create a client with db=, or with single_connection_client=True"
)
"""The error message for SELECT on a pooled connection."""
QUEUED_SELECT_ERROR = "SELECT was not sent; use pipeline() for a transaction over several databases"
"""The error message for SELECT inside MULTI on a dedicated connection."""
LOCAL_CLUSTER_ADVICE = (
    "To use the cluster of `comity up` or COMITY_URL, call comity.connect() or comity.async_connect(), "
    "in the directory where `comity up` is running"
)
"""Added to the error of a client for this machine that has never reached a node."""
NO_REPLY_ERRORS = (redis.ConnectionError, redis.TimeoutError)

Parse = Callable[[Any], Awaitable[Any]]
"""A function that converts a raw reply to the result that redis-py returns, or raises its error."""


class CommandExecutor:
    """Routes, sends and retries the commands of a client.

    `like` is the redis-py pool whose options are copied, and `kind` is the connection class.
    """

    def __init__(
        self,
        like: Any,
        options: Options,
        kind: Any,
        waiter_class: type[Waiter],
        session: Session,
        refresher_class: type[TopologyRefresher] = ThreadRefresher,
    ) -> None:
        given, encoder = like.connection_kwargs, like.get_encoder()
        seeds = list(map(parse_address, options.nodes)) or [(given["host"], int(given["port"]))]
        self.options, self.session = options, session
        self._database = given.get("db") or 0
        self.members = members = ClusterTopology(seeds, options.balancer, options.zone, options.spread_by)
        """The client's routing table of nodes, keyspaces and leaders."""
        self.commands = CommandRouter(members, options.level, encoder.encode)
        """The router that finds a command's keys and its node."""
        loads = options.balancer == "resource-based"
        self.refresher = refresher_class(members, self.commands, given, secure=kind.secure, loads=loads)
        self.near = near = NearCache(options, members, session, encoder) if options.near_cache else None
        """The near cache (the client-side cache of replies), or None if it is disabled."""

        def make(**more: Any) -> Any:
            return kind(
                members=members,
                level=options.level,
                **(adapter.without_automatic_maintenance_notifications(given) | more),
            )

        self.pool = Pool(members, like.max_connections, make, waiter_class)
        self._near_pool = Pool(members, 1, partial(make, near=near, protocol=3), waiter_class)
        """The pool of the near cache's single connection."""
        self._waiter_class = waiter_class
        self._retry_budget = RetryBudget()
        self._tracer = CallTracer(self.refresher)
        self._advice = LOCAL_CLUSTER_ADVICE if all(is_loopback(host) for host, _ in seeds) else ""
        """What to add to a connection error, until a connection has been opened."""

    def close(self, in_use: bool) -> None:
        """Stop the topology refresher and close the idle connections, or all connections with `in_use`.

        The executor stays usable: the next call reconnects.
        """
        self.refresher.close()
        self.pool.close(in_use)
        self._near_pool.close(in_use)

    async def begin_call(self, attempt_s: float | None = None) -> RetryState:
        """Return the retry state of a new call, whose deadline starts now. Wait for the first topology
        refresh if it has not finished. `attempt_s` lowers `socket_timeout`.
        """
        options = self.options
        if attempt_s is not None:
            options = replace(options, socket_timeout=min(attempt_s, options.socket_timeout or attempt_s))
        retry_state = RetryState(options, self._retry_budget)
        while not self.refresher.ready:
            if self.refresher.is_on_another_loop:
                self.close(in_use=False)
            self.refresher.start()
            if retry_state.remaining_s() <= 0:
                error = NotDoneError(
                    f"no node responded within {self.options.call_s:g} s, so the command was not sent; "
                    "check the addresses and that the cluster is running"
                )
                raise self._with_advice(error)
            await self._waiter_class().wait(POLL_INTERVAL_S)
        return retry_state

    def _with_advice(self, error: Exception) -> Exception:
        if self._advice and reply_code(error) is None:
            error.args = (f"{str(error).rstrip('.')}. {self._advice}",)
        return error

    def acquire(self, member: Member, retry_state: RetryState) -> Awaitable[FailoverMixin]:
        """Acquire a pooled connection, which the caller must release."""
        return self.pool.acquire(member, min(self.options.wait_s, retry_state.remaining_s()))

    # -- entry points

    async def command(
        self, args: CommandArgs, options: Mapping[str, Any], parse: Parse, own: FailoverMixin | None
    ) -> Any:
        """Execute one command, on the dedicated connection `own` if given and otherwise on a pooled one."""
        retry_state = await self.begin_call(options.get(REPEAT_AFTER_S))
        request = self.commands.request(args, NEVER_DECODE in options)
        if REPEAT_AFTER_S in options:
            request = request._replace(info=request.info._replace(idempotent=True))
        if request.info.changes_database and len(request.args) == 2:
            self._check_select(request.args[1], own)
        if own is not None:
            return await parse(await self._execute_on_dedicated(request, own, retry_state))
        if self.near is not None and options.keys() <= {"keys"} and self.near.is_cacheable(request):
            return await self._read_through_cache(self.near, request, parse, retry_state)
        connection = await self.acquire(self.commands.choose_node(request), retry_state)
        member, began_s = connection.member, time.monotonic()
        try:
            (reply,) = await self.execute(Call((request,)), connection, retry_state)
        finally:
            self.pool.release(connection)
            if not request.info.blocks:
                member.record_latency(time.monotonic() - began_s)
        if request.info.alters_keyspace:
            self.members.mark_outdated()
        return await parse(reply)

    def _check_select(self, database: Any, own: FailoverMixin | None) -> None:
        """Raise `redis.ResponseError` for a SELECT whose effect would not survive a failover."""
        current = self._database if own is None else own.db
        if (own is None or own.in_multi) and str(str_if_bytes(database)) != str(current):
            raise redis.ResponseError(POOLED_SELECT_ERROR if own is None else QUEUED_SELECT_ERROR)

    async def _execute_on_dedicated(
        self, request: Request, connection: FailoverMixin, retry_state: RetryState
    ) -> Any:
        """Execute a command on a dedicated connection, and track whether a WATCH or MULTI is open on it."""
        name = str_if_bytes(request.args[0]).upper()
        tied = connection.in_multi or connection.watching
        if self.members.spreading and not tied and (own := self.members.choose()) is not connection.member:
            connection.switch_to(own)
        try:
            (reply,) = await self.execute(Call((request,), pinned=tied), connection, retry_state)
        except BaseException:
            connection.in_multi = connection.watching = False
            raise
        if name in ("EXEC", "DISCARD", "RESET") or (name == "UNWATCH" and not connection.in_multi):
            connection.takes_trace_context |= connection.in_multi and not isinstance(reply, Exception)
            connection.in_multi = connection.watching = False
        elif not isinstance(reply, Exception):
            connection.in_multi |= name == "MULTI"
            connection.watching |= name == "WATCH"
        return reply

    async def _read_through_cache(
        self, near: NearCache, request: Request, parse: Parse, retry_state: RetryState
    ) -> Any:
        """Serve a read from the near cache, or fetch and cache it over the cache's connection."""
        if (answer := near.lookup(request.args)) is not MISSING:
            return answer
        connection = await self._near_pool.acquire(
            self.commands.choose_node(request), retry_state.remaining_s(), moves=False
        )
        try:
            if connection.is_open() and not await connection.has_pending_input():
                near.mark_fresh()
                if (answer := near.lookup(request.args)) is not MISSING:
                    return answer
            version = self.session.version
            (reply,) = await self.execute(Call((request,)), connection, retry_state)
            answer = await parse(reply)
            near.store(request, answer, version)
            return answer
        finally:
            self._near_pool.release(connection)

    async def borrow_open_connection(self) -> FailoverMixin:
        """Return an open connection that redis-py uses directly, such as for a subscription."""
        retry_state = await self.begin_call()
        connection = await self.acquire(
            self.commands.choose_node(self.commands.request(("PING",))), retry_state
        )
        try:
            await self.execute(Call(()), connection, retry_state)
        except BaseException:
            self.pool.release(connection)
            raise
        return connection

    async def session_token(self) -> str:
        """Return one session token that covers everything this client has seen.

        Linearizable commands leave no token in the session, so every available node is asked for a current
        one.
        """
        retry_state, token = await self.begin_call(), b""
        members = [member for member in self.members.member_by_address.values() if not member.unavailable]
        for member in members or [self.members.choose()]:
            connection = await self.acquire(member, retry_state)
            try:
                if connection.member is not member:
                    connection.switch_to(member)
                await self.execute(Call(()), connection, retry_state, bound=True)
                (token,) = connection.tokens_on_node
            finally:
                self.pool.release(connection)
        return token.decode()

    # -- attempts

    async def execute(
        self, call: Call, connection: FailoverMixin, retry_state: RetryState, *, bound: bool = False
    ) -> list[Any]:
        """Retry a call until it completes, and return its replies. Raises when time or retries run out.

        With `bound`, the client's session tokens are sent and a new one is fetched, even if the call's
        consistency level does not need them.
        """
        span = None
        if (ACTIVE_SPAN.get() is not None or OPENTELEMETRY in sys.modules) and (
            span := self._tracer.begin(call)
        ):
            call.traceparent = span.traceparent
        connection.current_call = call, retry_state
        try:
            while (error := await self._attempt(call, connection, retry_state, bound)) is not None:
                pause_s = retry_state.next_backoff_s()
                if pause_s is None:
                    raise call.failure(self._with_advice(error))
                await self._waiter_class().wait(pause_s)
        except BaseException as failure:
            connection.drop()  # Replies may still arrive, and the next call would mistake them for its own.
            if span is not None:
                self._tracer.end(span, call, connection.member, failure)
            raise
        finally:
            connection.current_call = None
            if self.near is not None and connection.near is None:
                self.session.advance()
        if span is not None:
            self._tracer.end(span, call, connection.member)
        if call.changes_database:
            connection.follow_database_changes(call)
        if call.writes and not self.members.default.exists:
            self.members.refresh_requested.set()  # The first write creates the database.
        return call.replies

    async def _attempt(
        self, call: Call, connection: FailoverMixin, retry_state: RetryState, bound: bool
    ) -> Exception | None:
        """Make one attempt. Return the error to retry after, or None if the call is complete."""
        members, call.sent = self.members, False
        try:
            if not self._is_usable(connection, call):
                await self._open(connection, call, retry_state)
            if bound or (self._needs_session_tokens(call, connection) and not connection.in_multi):
                replies = await self._exchange_in_session(call, connection, retry_state)
            else:
                await self._send(call, connection, retry_state)
                replies = await self._read_replies(call, connection, retry_state)
        except redis.RedisError as error:
            code = reply_code(error)
            lost = code is None and isinstance(error, NO_REPLY_ERRORS)
            if not (lost or code in TRANSIENT_ERRORS or phrases.CANNOT_MERGE_TOKENS in str(error)):
                if call.outcome_unknown or (call.sent and call.writes):
                    call.outcome_unknown = True
                    raise call.failure(error) from error
                raise
            members.suspect(connection.member, call.first_key)
            connection.switch_to(members.choose(but=connection.member))
            call.on_no_reply(error)
            return error
        refusal = call.on_replies(replies, connection.request_ids, members)
        if refusal is not None:
            members.suspect(connection.member, call.first_key)
            if _needs_another_node(refusal):
                connection.switch_to(members.choose(but=connection.member))
        return refusal

    def _is_usable(self, connection: FailoverMixin, call: Call) -> bool:
        """Return True if the call can use the connection without reopening it.

        Only writes check whether the node has closed the socket, because a read can simply be retried.
        """
        if not connection.is_open() or not connection.handshake_done:
            return False
        if (call.writes or not call.requests) and connection.is_broken():
            return False
        return call.pinned or not self.members.should_fail_over(connection.member)

    async def _open(self, connection: FailoverMixin, call: Call, retry_state: RetryState) -> None:
        if call.pinned:
            raise redis.ConnectionError(
                "the connection closed during a transaction; start the transaction again"
            )
        connection.drop()
        if connection.near is not None and connection.opened_s:
            # A notification that a consistency level has changed may have been lost.
            self.members.mark_outdated()
        while True:
            connection.select_address()
            permits = connection.member.connect_permits
            if permits.acquire(blocking=False):
                break
            if retry_state.remaining_s() <= 0:
                raise redis.TimeoutError(f"Timeout connecting to {connection.member.name}")
            await self._waiter_class().wait(POLL_INTERVAL_S)
        try:
            await connection.open(retry_state)
            self._advice = ""
        finally:
            permits.release()

    async def _send(
        self, call: Call, connection: FailoverMixin, retry_state: RetryState, tokens: Tokens | None = None
    ) -> None:
        """Send a call. With `tokens`, send them first and request a new session token afterwards."""
        began_s, within_s = time.monotonic(), max(MIN_TIMEOUT_S, retry_state.remaining_s())
        commands = call.commands_to_send(connection.request_ids)
        if call.traceparent and connection.takes_trace_context:
            commands = [(TRACE_COMMAND, call.traceparent), *commands]
        if tokens is not None:
            commands = [
                *((SESSION_COMMAND, token) for token in sorted(tokens)),
                *commands,
                (SESSION_COMMAND,),
            ]
        packed = connection.pack_commands(commands)
        call.sent = True
        await connection.send(packed, within_s)
        retry_state.exclude_time_since(began_s)

    async def _read_replies(
        self, call: Call, connection: FailoverMixin, retry_state: RetryState
    ) -> list[Any]:
        if call.traceparent and connection.takes_trace_context:
            reply = await connection.reply(True)
            if isinstance(reply, Exception) and reply_code(reply) not in TRANSIENT_ERRORS:
                connection.takes_trace_context = False
        if call.is_modal:
            connection.takes_trace_context = False
        requests, replies = call.requests, []
        for raw in [False] * (len(requests) + 2) if call.transaction else [each.raw for each in requests]:
            began_s = time.monotonic()
            replies.append(reply := await connection.reply(raw))
            if len(requests) > 1 and not (isinstance(reply, Exception) and reply_code(reply) in NO_PROGRESS):
                retry_state.exclude_time_since(began_s)
        if connection.near is not None:
            connection.near.on_reply(call.requests[0])
        return replies

    # -- the session

    def _needs_session_tokens(self, call: Call, connection: FailoverMixin) -> bool:
        members, level, requests = self.members, self.options.level, call.requests
        if level:
            return level not in TOKENLESS_LEVELS and any(request.info.accesses_data for request in requests)
        # The routing table has the consistency levels of the client's own database only.
        elsewhere = call.changes_database or connection.left_database
        if (members.outdated or elsewhere) and members.levels:
            return any(request.info.accesses_data for request in requests)
        return not members.levels <= TOKENLESS_LEVELS and any(
            request.info.accesses_data
            if request.group is None
            else members.keyspace_of(request.keys[0]).level not in TOKENLESS_LEVELS
            for request in requests
        )

    async def _exchange_in_session(
        self, call: Call, connection: FailoverMixin, retry_state: RetryState
    ) -> list[Any]:
        """Execute a call after making the node catch up with everything this session has seen."""
        session = self.session
        missing = session.tokens - connection.tokens_on_node
        may_be_refused = (
            not session.tokens
            or session.unverified_tokens
            or (missing and not self.members.all_log_replicated)
        )
        if call.writes and may_be_refused:  # A rejected token must be detected before the write is sent.
            await self._exchange_in_session(Call(()), connection, retry_state)
            missing = frozenset()
        await self._send(call, connection, retry_state, missing)
        for token in sorted(missing):
            if isinstance(refusal := await connection.reply(True), Exception):
                if phrases.SESSION_TOKEN in str(refusal):
                    session.on_token_rejected(token)
                raise refusal
        replies = await self._read_replies(call, connection, retry_state)
        token = await connection.receive(True)
        session.merge_token(missing | connection.tokens_on_node, token)
        connection.tokens_on_node = frozenset({token})
        return replies


class ExecutorMixin:
    """The cluster-related properties that the threaded and the asyncio client share."""

    connection: Any
    connection_pool: Any
    _has_executor = False
    """Whether the connection pool has a `CommandExecutor`."""

    @property
    def has_failover(self) -> bool:
        """Whether comity routes and retries the commands. If not, an error may not tell the outcome."""
        return not self._is_plain()

    def _is_plain(self) -> bool:
        """Return True if the client uses a plain redis-py pool or connection, without cluster routing."""
        return not self._has_executor or not (
            self.connection is None or isinstance(self.connection, FailoverMixin)
        )

    @property
    def caller(self) -> CommandExecutor:
        """The object that routes and retries commands. Applications do not need it."""
        if not self._has_executor:
            raise AttributeError(
                "this client uses a plain redis-py connection pool and has no cluster routing"
            )
        caller: CommandExecutor = self.connection_pool.caller
        return caller

    @property
    def near(self) -> NearCache | None:
        """The near cache, with the counters `hits`, `misses` and `size` (bytes).

        It is None if it is disabled, or if the client has a dedicated connection.
        """
        return self.connection_pool.caller.near if self._has_executor and self.connection is None else None

    @property
    def gauges(self) -> dict[str, float]:
        """Pool statistics: `open`, `free` and `in_use` connections, `waiting` calls, `longest_wait_s`."""
        return self.caller.pool.gauges if self._has_executor else {}


def _needs_another_node(refusal: Exception) -> bool:
    """Return whether a retry should fail over. A stopping node's error has no code of its own."""
    return reply_code(refusal) in FAILOVER_ERRORS or phrases.STOPPING in str(refusal)
