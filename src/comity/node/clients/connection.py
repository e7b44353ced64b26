"""The state of a client connection, and `ClientRequest`: consecutive commands that are dispatched together.

Replies are sent in request order. To make that cheap, all outstanding commands of a connection belong to one
replication group, and either all go through its log or all are reads. Any other command waits in the queue
until they are answered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

import msgspec

from comity.formats.resp import RequestParser
from comity.node.clients.command_info import LOCAL, CommandInfo
from comity.node.runtime.spans import ActiveSpan, SpanContext
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION
from comity.security.rights import Permissions

IDLE = LOCAL
"""The value of `Connection.mode` while no command is outstanding."""

LEVELS = (LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL)
"""The consistency levels that a client can request."""

APPLIED = "applied"
"""An internal consistency level for reads that are pipelined behind a write. Once this replica has applied
the write, its local state is recent enough for them.
"""

MASTER, REPLICA, SENTINEL = "master", "replica", "sentinel"
"""The roles that a node reports on its client ports."""

NO_GROUP = -1
"""A group ID that matches no replication group. While a command is outstanding under this ID, no other
command is pipelined behind it.
"""
REROUTED = -2
"""The value of `Connection.proxied_group` after a proxied command was rejected as misrouted. It matches no
replication group, so the commands pipelined behind that one are rejected too, and the sender retries all in
order.
"""

_SEVERAL_WATCHES: tuple[int, list[bytes]] = (-1, [])
"""The value of `Connection.unconfirmed_watch` once another WATCH has followed the one that failed."""
Written = dict[tuple[int, str, int], int]
"""Where a connection has written: the log index of its last write, by (group ID, keyspace name, term).

A group without a log has the requested write quorum in place of the term, and the time of the write in place
of the index.
"""


class Executor(Protocol):
    """A replication group, or a component of this node, that executes commands."""

    def submit(self, request: ClientRequest) -> None:
        """Execute the commands of a request and reply to its connection, now or later."""


class Session(Protocol):
    """A replica that no longer serves its group, but still answers the commands that it accepted earlier."""

    def advance_session(self, connection: Connection) -> None:
        """Advance the connection's session token to the state applied on this replica."""


class Recording(Protocol):
    """The record of a destructive command, such as FLUSHALL, that has not been answered yet."""

    script_targets: set[tuple[str, int, str]]
    """The flushes of the command's scripts that the record covers."""
    script_reply: bytes | None
    """The reply of the scripts' latest run, if that run has flushed."""
    script_flushes: Collection[tuple[str, int, str]]
    """The flushes of that run."""
    first_databases: set[int] | None
    """In CLIENT ONCE, the `number_in_name` of each keyspace that the first attempt was going to empty."""

    def on_reply(self, reply: bytes) -> None:
        """Complete the record with the command's reply."""


class Tracking(msgspec.Struct, eq=False):
    """The CLIENT TRACKING options and state of one connection."""

    number: int
    """The number of the tracking connection."""
    redirect: int = 0
    """The client ID that receives the invalidations, or 0 for the tracking connection itself."""
    redirect_number: int = 0
    """The connection number of that client."""
    prefixes: tuple[bytes, ...] = ()
    """The BCAST prefixes. The client is notified of all keys under them, whether it read them or not."""
    mode: str = ""
    """`optin` tracks only reads after CLIENT CACHING YES; `optout` all but those after CLIENT CACHING NO."""
    noloop: bool = False
    """Whether the client is not notified of its own writes."""
    caching: bool | None = None
    """The CLIENT CACHING choice for the next command, or None."""
    script_reads: set[bytes] = set()
    """The keys that the client's script has read, kept until the script is answered."""
    redirect_broken: bool = False
    """Whether the redirect target has disconnected."""
    has_stale_reply: bool = False
    """Whether the keys of the reply that is being delivered have changed since they were read."""


class Connection(msgspec.Struct, eq=False):
    """The state of one client connection."""

    # Identifies the connection on this node. It is negative for internal connections, which have no socket.
    number: int
    address: str
    parser: RequestParser
    connected_ns: int
    last_input_ns: int = 0
    """The time at which the client last sent data."""
    partial_bytes: int = 0
    """The buffered bytes of an incomplete request."""
    queue: deque[list[bytes]] = msgspec.field(default_factory=deque)
    """The parsed commands that have not been dispatched yet."""
    # The approximate size of `queue`. Meaningless while the queue is empty.
    queue_bytes: int = 0
    # The kind of all outstanding commands, `LOG` or `READ`. Always `IDLE` when none is outstanding.
    mode: int = IDLE
    group_id: int = NO_GROUP
    """The ID of the replication group that all outstanding commands belong to."""
    outstanding: int = 0
    """The number of commands that were dispatched and are not yet answered. Never negative."""
    runs_alone: bool = False
    """Whether the last request went to an executor other than a group. See `Dispatcher.can_pipeline`."""
    output: list[bytes] = []
    """The replies and pushes to send at the end of this turn. The reply to a plain connection (see
    `is_plain`) may bypass this list.
    """
    flush_scheduled: bool = False
    """Whether `ClientManager.collect_output` will hand this connection's output to the I/O driver in this
    turn.
    """
    deferred: bool = False
    """Whether dispatch is suspended, either until the next event-loop turn or while the next command waits
    for migrating or locked keys.
    """
    protocol: int = 2
    """The RESP version, 2 or 3."""
    database: int = 0
    """The selected database. It changes only while no command is outstanding."""
    permissions: Permissions | None = None
    """The permissions of the authenticated user, or None before authentication."""
    certificate_user: bytes = b""
    """The user named in the client's TLS certificate."""
    follower: str = ""
    """The token with which a standby's follower has marked its connection; see `WriteGate`."""
    needs_acl_check: bool = False
    """Whether each command must pass `AccessControl.denial`. If false, that check is skipped."""
    on_cluster_port: bool = False
    """Whether the client uses the Redis Cluster port, where commands for other nodes' slots are
    redirected.
    """
    client_id: int = 0
    """The ID that clients see, which is unique in the cluster. It is 0 for internal connections."""
    role: str = MASTER
    """The role that the node reports on the client's port: `MASTER`, `REPLICA` or `SENTINEL`."""
    has_node_scope: bool = False
    """Whether subscriber counts and CLIENT LIST, KILL and UNBLOCK cover only this node, see COMITY.SCOPE."""
    reads_replicas: bool = False
    """Whether the client has sent READONLY, to read slots that other nodes own."""
    switches: frozenset[bytes] = frozenset()
    """Which of CLIENT NO-EVICT and NO-TOUCH are on. Only the flags of CLIENT LIST depend on them."""
    level: str = ""
    """The requested consistency level, or an empty string for the keyspace's default."""
    read_quorum: int = 0
    """The read quorum that the client chose with COMITY.QUORUM, or 0 for the keyspace's default."""
    write_quorum: int = 0
    """The write quorum that the client chose with COMITY.QUORUM, or 0 for the keyspace's default."""
    name: bytes = b""
    """The name from CLIENT SETNAME or HELLO."""
    library: dict[bytes, bytes] = {}
    """The client library's name and version, from CLIENT SETINFO."""
    multi_commands: list[tuple[CommandInfo, list[bytes]]] | None = None
    """The commands queued since MULTI, or None outside a transaction."""
    multi_bytes: int = 0
    """The size of the commands queued since MULTI, plus that of the watched keys."""
    multi_failed: bool = False
    """Whether a command was rejected since MULTI, so that EXEC must abort."""
    multi_database: int | None = None
    """The database of the last valid SELECT that was queued since MULTI, or None if there is none."""
    watch_epoch: int = 0
    """The newest swap epoch at the time of the first WATCH, by which EXEC detects a later SWAPDB. See
    `KeyRouter.swap_epochs`.
    """
    exec_must_catch_up: bool = False
    """Whether EXEC has yet to learn of the current databases, for a queued FLUSHALL or a SELECT that this
    node's catalogue rejects.
    """
    multi_late_changes: set[bytes] = set()
    """The names of the commands queued since MULTI that change the login or the function libraries."""
    reply_filter: Callable[[ClientRequest, bytes], bytes | None] | None = None
    """While EXEC is outstanding, an optional callback that receives each reply. It returns the reply for the
    client, or None to withhold it.
    """
    watches: dict[tuple[int, bytes], tuple[int, int]] = {}
    """For each watched (group ID, key), the key's version and last deletion when it was first watched."""
    unconfirmed_watch: tuple[int, list[bytes]] | None = None
    """The database and keys of a WATCH that has not succeeded. EXEC aborts unless a repetition of it does."""
    # Whether the connection will be closed once its outstanding commands are answered.
    closing: bool = False
    closed: bool = False
    # Whether the I/O driver has been told to stop reading from the socket.
    paused: bool = False
    rate_limited: bool = False
    """Whether the connection is paused because its user exceeded a rate limit."""
    writable: bool = True
    """False while the I/O driver reports that the client's output buffer is full."""
    final_error: bytes | None = None
    """The error to send before closing, once all earlier commands are answered. No more input is read. It
    is empty if the client has ended its input, and there is nothing to send.
    """
    half_closed: bool = False
    """Whether the client has closed its direction of the connection, and so may be gone."""
    session_tokens: dict[int, bytes] = {}
    """The session token for each replication group ID. A token records which of the group's writes the client
    has observed, so that later reads are not older.
    """
    written: Written = {}
    """The positions of the connection's writes, for WAIT."""
    retired_replica: Session | None = None
    """The replica that still owes this connection replies, although it no longer serves its group."""
    pending_reads: ClientRequest | None = None
    """The reads whose ReadIndex round has not started yet, so that more reads can join them."""
    covered_reads: int = 0
    """The number of reads at the head of `queue` that may skip the ReadIndex round once nothing is
    outstanding, because the write or read before them has shown that the local replica is recent enough.
    """
    maybe_executed: list[list[bytes]] = []
    """The requeued commands that an earlier attempt may have executed, at least in part."""
    partial_flush: tuple[list[bytes], frozenset[int]] | None = None
    """The last flush that was requeued, and the numbers of the groups that it had already emptied."""
    recording: Recording | None = None
    """The record of the command that is answered next, if that command is destructive."""
    requeued_count: int = 0
    """The number of requeued commands at the head of `queue`. Commands requeued later go behind them."""
    serial_reads: bool = False
    """Whether pipelined reads are sent to one shard at a time instead of in parallel, because their replies
    were too large to buffer.
    """
    is_subrequest: bool = False
    """Whether this internal connection runs one shard's part of a client's command. MONITOR and the audit log
    skip it, because they have seen the whole command.
    """
    is_uncounted: bool = False
    """Whether statistics, MONITOR and SLOWLOG leave out the connection's commands, because it runs a
    sub-request, belongs to the consistency probe, or carries a proxied access to one of the probe's keys.
    """
    executing_commands: Sequence[tuple[CommandInfo, list[bytes]]] = ()
    """The commands of the transaction whose EXEC is outstanding, for statistics."""
    catalogue_refreshed: bool = False
    """Whether the command is being retried after a refresh of the catalogue, which may have been stale."""
    is_internal: bool = False
    """Whether the connection carries internal commands, such as the keys that a migration copies."""
    original_command: list[bytes] | None = None
    """The command as the client sent it, while a part or a rewritten form of it is outstanding.

    Nothing is pipelined behind it, and on a retry this original is requeued.
    """
    proxied_group: int = NO_GROUP
    """For commands proxied from another node, the scheduling key (see `GroupHandle`) of the only local
    replica that may serve them. Otherwise `NO_GROUP`.
    """
    subscriptions: dict[tuple[str, bytes], dict[bytes, dict[int, Connection]]] = {}
    """The subscriptions as (kind, channel), each with the subscriber table that it is registered in.

    The kind is `p` for a pattern and `s` for a shard channel.
    """
    subscription_counts: dict[str, int] = {}
    """The number of `subscriptions` of each kind that the connection has used."""
    close_callbacks: dict[Callable[[Connection], None], None] = {}
    """The callbacks to run when the connection closes."""
    tracking: Tracking | None = None
    """The CLIENT TRACKING state, or None if tracking is off."""
    suppressed_replies: int = 0
    """The number of upcoming replies to discard, see CLIENT REPLY."""
    pushes_after_reply: list[bytes] = []
    """Push messages that the client's own command caused. They are sent after its reply."""
    last_command: str = ""
    """The name of the last dispatched command."""
    last_subcommand: bytes = b""
    """The first argument of the last command that the node ran itself, if that command has subcommands."""
    received_bytes: int = 0
    sent_bytes: int = 0
    answered_commands: int = 0
    """The number of commands answered on this connection."""
    has_audited_backup: bool = False
    """Whether the audit log has recorded a COMITY.BACKUP of this connection. It records only the first."""
    trace: ActiveSpan | None = None
    """The span of the command that is being traced."""
    trace_parent: SpanContext | None = None
    """The parent span that the client supplied for its next command."""
    on_output: Callable[[], None] | None = None
    """For an internal connection, the callback that consumes `output`. It is called at the end of each turn
    in which the connection was answered. A client has one during `ClientManager.hold_output`.
    """
    is_plain: bool = False
    """Whether the connection is known to satisfy `uses_no_features`, with at most one command outstanding,
    which `DirectDispatch` has submitted or whose reply is ready. Whatever may end that clears this flag.
    """
    unparsed: bytes = b""
    """Input that is parsed only when `queue` runs low. The connection is paused meanwhile."""
    refill_commands: int = 0
    """The length of `queue` at which it runs low."""
    is_in_line: bool = False
    """Whether the connection waits in one of the lines of `Pacing`."""
    paced_commands: int = 0
    """The number of outstanding commands that take room in an `AdmissionWindow`."""
    has_waited: bool = False
    """Whether the current pipeline has waited for a window, or behind a request that timed out. Its commands
    then do not wait again for a group that is stalled.
    """
    unpaused_ns: int = 0
    """When reading from the socket was last resumed."""

    def uses_no_features(self) -> bool:
        """Return whether this client has no buffered input, and no state that affects how its next command is
        dispatched or answered, other than its user, database, protocol and consistency level.
        """
        return self.parser.accepts_single and not (
            self.queue
            or self.multi_commands is not None
            or self.multi_bytes
            or self.executing_commands
            or self.reply_filter
            or self.recording
            or self.subscriptions
            or self.tracking
            or self.suppressed_replies
            or self.pushes_after_reply
            or self.trace
            or self.trace_parent
            or self.is_uncounted
            or self.on_output
            or self.deferred
            or self.paused
            or self.closing
            or self.final_error is not None
        )

    def become_plain(self) -> bool:
        """Recompute and return `is_plain`. No command may be outstanding."""
        self.is_plain, self.runs_alone = self.uses_no_features(), False
        return self.is_plain

    def expect_plain_reply(self) -> None:
        """Become plain for the delivery of a reply, if nothing else is outstanding or depends on it."""
        if (
            self.outstanding == 1
            and self.uses_no_features()
            and not (self.closed or self.original_command or self.requeued_count)
        ):
            self.is_plain, self.runs_alone = True, False

    def withdraw_outstanding(self) -> None:
        """Stop counting a command that is about to be dispatched again, and may then have to wait."""
        self.outstanding -= 1
        if not self.outstanding:
            self.mode = IDLE

    def add_outstanding(self, mode: int, group_id: int, count: int = 1) -> None:
        """Record that `count` more commands of kind `mode` (`LOG` or `READ`) are outstanding in a replication
        group.
        """
        self.mode = mode
        self.group_id = group_id
        self.outstanding += count

    def close_internal(self) -> None:
        """Close an internal connection, and break its reference cycle through the `on_output` callback."""
        self.closed, self.on_output = True, None

    def mark_maybe_executed(self, commands: list[list[bytes]]) -> None:
        """Mark requeued commands as possibly executed: the last node rejected them, but an earlier node may
        have executed them.

        Marks of commands that have left the queue are dropped.
        """
        queued = {id(args) for args in self.queue} if self.maybe_executed else ()
        self.maybe_executed = [*(args for args in self.maybe_executed if id(args) in queued), *commands]

    def may_have_executed(self, args: Sequence[bytes]) -> bool:
        """Return whether another node may have executed this command, which is compared by identity."""
        return any(args is each for each in self.maybe_executed)

    def discard_input(self) -> None:
        """Discard all input that has not been dispatched, including an open transaction."""
        self.queue.clear()
        self.is_plain = False
        if self.proxied_group == NO_GROUP:
            self.parser = RequestParser()
        self.partial_bytes, self.unparsed = 0, b""
        self.discard_transaction()

    def call_on_close(self, callback: Callable[[Connection], None]) -> None:
        """Add to `close_callbacks`. They run once each, in the order in which they were first added."""
        self.close_callbacks[callback] = None

    def discard_transaction(self) -> None:
        """Leave MULTI and unwatch all keys."""
        self.multi_commands = None
        self.multi_bytes = 0
        self.multi_failed = self.exec_must_catch_up = False
        self.multi_database = None
        self.multi_late_changes.clear()
        self.watches.clear()
        self.unconfirmed_watch = None

    def begin_watch(self, keys: list[bytes]) -> None:
        """Record that the client has asked to watch `keys`. Until `confirm_watch`, EXEC aborts."""
        watch = (self.database, keys)
        self.unconfirmed_watch = watch if self.unconfirmed_watch in (None, watch) else _SEVERAL_WATCHES

    def add_watches(self, group_id: int, keys: list[bytes], versions: list[tuple[int, int]]) -> None:
        """Record the versions of keys in one group. A key that is already watched keeps its version."""
        for key, version in zip(keys, versions, strict=True):
            if (group_id, key) not in self.watches:
                self.watches[group_id, key] = version
                self.multi_bytes += len(key)

    def confirm_watch(self) -> None:
        """Record that all keys of the last `begin_watch` are watched."""
        if self.unconfirmed_watch is not _SEVERAL_WATCHES:
            self.unconfirmed_watch = None

    def unwatch(self) -> None:
        """Unwatch all keys."""
        self.multi_bytes -= sum(len(key) for _, key in self.watches)
        self.watches.clear()
        self.unconfirmed_watch = None

    def settle_retired_replica(self) -> None:
        """If the last reply came from a replica that no longer serves its group, advance the session token to
        that replica's applied state.
        """
        if self.retired_replica is not None:
            self.retired_replica.advance_session(self)
            self.retired_replica = None

    @property
    def next_database(self) -> int:
        """The database in which the next command will run, considering a SELECT that is queued in MULTI."""
        return self.database if self.multi_database is None else self.multi_database

    @property
    def buffered_bytes(self) -> int:
        """The size of undispatched input: a partial request, an open transaction and queued commands."""
        return self.partial_bytes + self.multi_bytes + (self.queue_bytes if self.queue else 0)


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

    @property
    def trace(self) -> ActiveSpan | None:
        """The span of the request that these commands belong to, or None if they are not traced."""
        return None if self.follows_traced else self.connection.trace


class _NoExecutor:
    def submit(self, request: ClientRequest) -> None:
        raise AssertionError("a command group that only awaits its reply was dispatched")


NO_EXECUTOR: Executor = _NoExecutor()
"""The executor of a `ClientRequest` that is never dispatched and only carries a delayed reply."""
