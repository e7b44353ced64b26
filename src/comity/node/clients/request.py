"""`ClientRequest`: consecutive commands that are dispatched together.

A request is all that a group sees of a client. The group calls `begin` if it will answer later, and
hands the request to `ClientManager` with its replies, or to be requeued.
"""

from collections.abc import Callable
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Protocol

import msgspec

from comity.node.clients.client_state import Input
from comity.node.clients.command_info import READ, CommandInfo
from comity.node.clients.connection import NO_GROUP, UNUSED_PARSER, Connection
from comity.node.clients.held_commands import can_outlast_outage
from comity.node.clients.own_traffic import acts_for_tool
from comity.node.clients.pipeline_order import is_unordered
from comity.node.clients.plain import begin_reads, begin_writes, seal_reads
from comity.node.clients.session import Session
from comity.node.runtime.context import NodeContext
from comity.node.runtime.spans import ActiveSpan
from comity.store.command_table import TABLE

__all__ = [
    "NO_EXECUTOR",
    "ClientRequest",
    "Executor",
    "begin_reads",
    "begin_writes",
    "finish_in_order",
    "protocol_and_kind",
    "seal_reads",
    "session_of",
    "shared_request",
    "written_of",
]

protocol_and_kind = attrgetter("connection.protocol", "info.kind")
"""Returns what requests must share to be read together."""
written_of = attrgetter("connection.session.written")
"""Returns `Session.written` of a request's sender."""
session_of = attrgetter("connection.session")
_connection, _commands, _size = attrgetter("connection"), attrgetter("commands"), attrgetter("size")


class Executor(Protocol):
    """A replication group, or a component of this node, that executes commands."""

    def submit(self, request: ClientRequest) -> None:
        """Execute the commands of a request and reply to its connection, now or later."""


class ClientRequest(msgspec.Struct, eq=False):
    """Consecutive commands of one connection that are dispatched and answered together."""

    connection: Connection
    executor: Executor
    info: CommandInfo
    """The metadata of the first command."""
    mode: int
    """`LOG` if the commands take the write path, or `READ` if they take the read path."""
    level: str
    """The consistency level, or an empty string if the executor does not use it."""
    commands: list[list[bytes]]
    """The arguments of each command, starting with its name."""
    arrived_ns: int
    size: int = 0
    """The approximate size of the commands in bytes."""
    count: int = 1
    """The number of commands, and therefore of replies."""
    finish: Callable[[list[bytes]], list[bytes] | None] | None = None
    """An optional callback that receives the replies and returns those to send to the client. If it returns
    None, nothing is sent.
    """
    done: bool = False
    """Whether the commands were answered or requeued. A late reply, as after a timeout, is then dropped."""
    validated: list[tuple[CommandInfo, list[bytes], list[bytes]]] = []
    """The (metadata, arguments, keys) of each command, if the executor validates commands individually."""
    output_bytes: int = 0
    """The estimated size of the values and replies that the commands produce."""
    follows_traced: bool = False
    """Whether these commands were pipelined behind the traced one, and so are not part of its trace."""
    is_uniform: bool = False
    """Whether there are several commands, and `info` is known to describe all of them."""
    pop_ticket: tuple[bytes, int] | None = None
    """The channel and sequence under which the log records the reply to a blocking pop."""
    pop_position: int = 0
    """The place of that reply among those of the ticket."""
    as_sent: list[list[bytes]] | None = None
    """The client's form of `commands`, if they may be rewritten. Statistics and retries start from it."""
    earlier_ns: int = 0
    """The part of the latency before `arrived_ns`: a wait for keys, or the time before `restart_deadline`."""
    names_user: bool = False
    """Whether another node needs even an unrestricted user, for the audit records of a script."""
    is_retry: bool = False
    """Whether `Observers` has seen all the commands in an earlier request."""
    spent_ns: int = 0
    """The part of the deadline that has passed before `arrived_ns`, in earlier waits and attempts."""

    @property
    def began_ns(self) -> int:
        """The time from which the deadline counts, unless work ahead of the request advances."""
        return self.arrived_ns - self.spent_ns

    @property
    def trace(self) -> ActiveSpan | None:
        """The span of the request that these commands belong to, or None if they are not traced."""
        return None if self.follows_traced else self.connection.tracing.span

    # -- the sender

    @property
    def session(self) -> Session:
        """The sender's consistency settings and positions."""
        return self.connection.session

    @property
    def protocol(self) -> int:
        """The RESP version of the replies."""
        return self.connection.protocol

    @property
    def sender(self) -> int:
        """A number that the requests of one sender share. It is positive only for a client of this node."""
        return self.connection.number

    @property
    def client_id(self) -> int:
        """The sender's CLIENT ID, which several internal connections can share."""
        return self.connection.client_id

    @property
    def credentials(self) -> bytes:
        """The user and the follower token that another node has to check, if any."""
        login = self.connection.login
        rights = login.permissions
        is_restricted = login.needs_acl_check and rights and rights.needs_checks
        user = rights.name if rights and (is_restricted or self.names_user) else b""
        return b"%b %b" % (user, login.follower.encode()) if login.follower else user

    @property
    def is_internal(self) -> bool:
        """Whether a node has sent the commands for itself, as in a migration."""
        return self.connection.is_internal

    @property
    def is_own(self) -> bool:
        """Whether the consistency probe or the key browser has sent the commands."""
        return self.connection.is_own

    @property
    def is_from_tool(self) -> bool:
        """Whether one of comity's tools has sent the commands."""
        return acts_for_tool(self.connection)

    def may_copy(self, key: bytes) -> bool:
        """Return whether the sender copies a collection, and so may exceed its size limit. Any client can
        claim to be a tool, so its user must also be allowed to RESTORE the key.
        """
        rights, args = self.connection.login.permissions, [b"RESTORE", key, b"0", b""]
        return self.is_from_tool and (
            rights is None or rights.denial(TABLE[args[0]], args, self.connection.database) is None
        )

    @property
    def is_unordered(self) -> bool:
        """Whether linearizable commands on different keys may run in parallel."""
        return is_unordered(self.connection)

    @property
    def is_part(self) -> bool:
        """Whether this is one group's part of a client's command or pipeline."""
        return self.connection.is_subrequest

    @property
    def is_pinned(self) -> bool:
        """Whether the sender has chosen the group, and so has to reroute commands whose keys have moved."""
        return self.connection.proxied_group != NO_GROUP

    @property
    def is_rewritten(self) -> bool:
        """Whether a retry would start from another command, which the client has sent."""
        return self.connection.original_command is not None

    @property
    def is_abandoned(self) -> bool:
        """Whether the sender has left."""
        return self.connection.closed

    @property
    def origin(self) -> Connection:
        """The client of whose command this is a part, or else the sender."""
        origins = self.connection.origins()
        return origins[0] if len(origins) == 1 and self.finish is None else self.connection

    @property
    def is_unwanted(self) -> bool:
        """Whether the sender has left, or the client for which it acts."""
        origin = self.origin
        return self.connection.closed or origin.closed or origin.is_unwanted

    @property
    def follows_others(self) -> bool:
        """Before `begin`: whether earlier commands of the sender are unanswered."""
        return self.connection.outstanding > 0

    @property
    def is_alone(self) -> bool:
        """After `begin`: whether the sender has no other request outstanding."""
        return self.connection.outstanding == self.count

    @property
    def precedes_others(self) -> bool:
        """Whether later commands of the sender are queued."""
        return bool(self.connection.queue)

    @property
    def may_have_executed(self) -> bool:
        """Whether an earlier attempt may have executed one of the commands."""
        connection = self.connection
        return bool(connection.maybe_executed) and any(map(connection.may_have_executed, self.commands))

    def awaits_outcome(self, context: NodeContext) -> bool:
        """Return whether a request that may be in a log outlasts its deadline. A blocking pop does so for up
        to `outage_limit_ns` while its client is connected, because an error would lose the element. With
        `comity-outage wait`, so does any request. The caller must let no error of a later one overtake it.
        """
        connection = self.connection
        if context.settings.text("comity-outage") == "wait" and can_outlast_outage(connection):
            return context.now_ns - self.arrived_ns < context.outage_limit_ns
        return (
            self.info.may_block
            and self.info.kind != READ
            and self.finish is not None
            and connection.number > 0
            and not (connection.closed or connection.closing or connection.input.half_closed)
            and context.now_ns - self.arrived_ns < context.outage_limit_ns
        )

    @property
    def unsent_replies(self) -> list[bytes]:
        """The replies that the sender has been given in this turn."""
        return self.connection.output

    @property
    def order_key(self) -> object:
        """A hashable value that the requests share which have to stay in order."""
        return self.connection

    def has_same_sender(self, other: ClientRequest) -> bool:
        """Return whether two requests have to stay in order."""
        return self.connection is other.connection

    def follows_watch(self, group_id: int) -> bool:
        """Return whether the sender watches a key of a group, and so must not read older versions there."""
        return any(number == group_id for number, _ in self.connection.multi.watches)

    # -- transitions

    def begin(self, mode: int, group_id: int) -> None:
        """Make the sender wait for the replies from a group's write path (`LOG`) or read path (`READ`)."""
        self.connection.add_outstanding(mode, group_id, self.count)

    def restart_deadline(self, now_ns: int) -> None:
        """Give the request a new deadline, without shortening its latency."""
        self.earlier_ns += now_ns - self.arrived_ns
        self.arrived_ns, self.spent_ns = now_ns, 0

    def await_round(self, group_id: int) -> None:
        """Like `begin`, for reads that later ones may join until `seal_reads`."""
        self.connection.await_round(self, group_id)

    def join_pending_reads(self) -> bool:
        """Add these reads to the sender's earlier ones and return True, if their round has not started."""
        return self.connection.join_pending_reads(self)

    def bar_pipelining(self) -> None:
        """Let no later command of the sender start until its outstanding ones are answered."""
        self.connection.bar_pipelining()

    def mark_maybe_executed(self, commands: list[list[bytes]]) -> None:
        """Record that commands which are about to be requeued may have been executed."""
        self.connection.mark_maybe_executed(commands)

    def check_freshness(self, is_stale: Callable[[], bool]) -> None:
        """If the sender caches replies, invalidate this one if its keys have changed since the read."""
        if (tracking := self.connection.subscriber.tracking) is not None:
            tracking.has_stale_reply = is_stale()


def shared_request(members: list[ClientRequest]) -> ClientRequest:
    """Return one request with the commands of several senders. The caller distributes its replies."""
    first, commands = members[0], list(chain.from_iterable(map(_commands, members)))
    sender = Connection(-1, "", Input(UNUSED_PARSER), 0, protocol=first.protocol)
    sender.act_for(partial(map, _connection, members))
    size = sum(map(_size, members))
    return ClientRequest(
        sender,
        first.executor,
        first.info,
        first.mode,
        first.level,
        commands,
        first.arrived_ns,
        size,
        len(commands),
    )


def finish_in_order(parts: list[ClientRequest]) -> None:
    """Make the parts of a split request call their common `finish` in order, because it matches replies to
    commands by position. A later part may be rejected while an earlier one is in flight.

    The callback must consume the replies: what it returns is ignored.
    """
    if len(parts) < 2 or (finish := parts[0].finish) is None:
        return
    waiting: dict[int, list[bytes]] = {}
    finished = 0

    def on_replies(position: int, replies: list[bytes]) -> None:
        nonlocal finished
        waiting[position] = replies
        while finished in waiting:
            finished += 1
            finish(waiting.pop(finished - 1))

    for position, part in enumerate(parts):
        part.finish = partial(on_replies, position)


class _NoExecutor:
    def submit(self, request: ClientRequest) -> None:
        raise AssertionError("a command group that only awaits its reply was dispatched")


NO_EXECUTOR: Executor = _NoExecutor()
"""The executor of a `ClientRequest` that is never dispatched and only carries a delayed reply."""
