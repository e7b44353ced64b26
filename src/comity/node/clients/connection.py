"""`Connection`: the owner of one client's requests, from the queue to the reply.

    enqueue --> queued --take--> dispatched --add_outstanding--> outstanding --finish, add_replies--> output
                  ^                                                   |
                  +---------------------- requeue --------------------+

Replies are sent in request order. To make that cheap, all outstanding commands of a connection belong to one
executor, which answers them in order. Any other command waits in the queue; `can_pipeline` decides.

Only this module changes the fields and the queue of a connection, together with these:

- `waits` records why it waits.
- `forks` makes the internal connections that run parts of its requests.
- `held_commands` keeps its commands through an outage.
- `plain` has the shortcuts for a client with a single command.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Protocol

import msgspec

from comity.formats.resp import RequestParser
from comity.node.clients.client_state import Forecast, Input, Login, Options, Pace, Tracing, Tracking
from comity.node.clients.command_info import LOCAL, LOG, READ, CommandInfo
from comity.node.clients.multi import Multi
from comity.node.clients.session import Session

EXACT_SIZE_THRESHOLD_BYTES = 64 << 10
"""If a connection's queue holds more bytes than this, the size of a `ClientRequest` that takes only part of
it is counted exactly. Otherwise it is estimated from the number of commands.
"""
MAX_JOINED_BYTES = 16 << 20
"""A larger reply is sent by itself, because joining it with others would copy it on the event loop."""

IDLE = LOCAL
"""The value of `Connection.mode` while no command is outstanding."""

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

UNUSED_PARSER = RequestParser()
"""The parser that internal connections share. They receive no bytes, and a parser is expensive to create."""

_ALL_REPLIES = 1 << 62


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


class Checkpoint(NamedTuple):
    """What a connection needs to start a command again after the command has failed."""

    answered_commands: int
    command: list[bytes]
    multi: Multi | None
    """The open transaction as it was before the command."""


class Subscriber(msgspec.Struct, eq=False):
    """The push messages that the client has asked for. Pub/sub and client tracking own it."""

    subscriptions: dict[tuple[str, bytes], dict[bytes, dict[int, Connection]]] = {}
    """The subscriptions as (kind, channel), each with the table of connections that it is registered in.

    The kind is `p` for a pattern and `s` for a shard channel.
    """
    counts: dict[str, int] = {}
    """The number of `subscriptions` of each kind that the connection has used."""
    tracking: Tracking | None = None
    """The CLIENT TRACKING state, or None if tracking is off."""


class Request(Protocol):
    """The fields of a `ClientRequest` that its connection uses."""

    connection: Connection
    info: CommandInfo
    commands: list[list[bytes]]
    size: int
    count: int
    done: bool
    is_uniform: bool


class Connection(msgspec.Struct, eq=False):
    """One client, or one internal sender of commands. See the module for who may change it."""

    # Identifies the connection on this node. It is negative for internal connections, which have no socket.
    number: int
    address: str
    input: Input
    connected_ns: int
    last_input_ns: int = 0
    """The time at which the client last sent data."""
    client_id: int = 0
    """The ID that clients see, which is unique in the cluster. An internal connection has 0, or the ID of
    the client whose search it serves.
    """
    role: str = MASTER
    """The role that the node reports on the client's port: `MASTER`, `REPLICA` or `SENTINEL`."""
    on_cluster_port: bool = False
    """Whether the client uses the Redis Cluster port, where commands for other nodes' slots are
    redirected.
    """
    is_internal: bool = False
    """Whether the connection carries internal commands, such as the keys that a migration copies."""
    is_subrequest: bool = False
    """Whether this internal connection runs one shard's part of a client's command. MONITOR and the audit log
    skip it, because they have seen the whole command.
    """
    is_tentative: bool = False
    """Whether this fork runs a combined pipeline, which gives up where a transaction would persist."""
    needs_only_order: bool = False
    """Whether that pipeline has only plain commands, which need not be atomic."""
    lockable_groups: frozenset[int] | None = None
    """For a combined pipeline, the numbers of the only groups that its two-phase commit may involve."""
    proxied_group: int = NO_GROUP
    """For commands proxied from another node, the scheduling key (see `GroupHandle`) of the only local
    replica that may serve them. Otherwise `NO_GROUP`.
    """
    protocol: int = 2
    """The RESP version, 2 or 3."""
    database: int = 0
    """The selected database. It changes only while no command is outstanding."""

    # -- the parts that have other owners

    login: Login = msgspec.field(default_factory=Login)
    session: Session = msgspec.field(default_factory=Session)
    multi: Multi = msgspec.field(default_factory=Multi)
    subscriber: Subscriber = msgspec.field(default_factory=Subscriber)
    options: Options = msgspec.field(default_factory=Options)
    pace: Pace = msgspec.field(default_factory=Pace)
    forecast: Forecast = msgspec.field(default_factory=Forecast)
    tracing: Tracing = msgspec.field(default_factory=Tracing)

    # -- queued commands

    queue: deque[list[bytes]] = msgspec.field(default_factory=deque)
    """The parsed commands that have not been dispatched yet."""
    # The approximate size of `queue`. Meaningless while the queue is empty.
    queue_bytes: int = 0
    unobserved: int = 0
    """The number of commands at the end of `held_commands` and `queue` that `Observers` has not seen."""
    unobserved_inner: int = 0
    """Takes the place of `unobserved` in `dispatch_wrapped`. A wrapper may be retried before or after the
    command inside it is accepted.
    """
    waits: int = 0
    """The reasons for which the connection waits, one bit for each. `Waits` owns it."""
    covered_reads: int = 0
    """The number of reads at the head of `queue` that may skip the ReadIndex round once nothing is
    outstanding, because the write or read before them has shown that the local replica is recent enough.
    """
    cover_epoch: int = 0
    """The `ClientManager.cover_epoch` in which `covered_reads` holds."""
    serial_reads: bool = False
    """Whether pipelined reads are sent to one shard at a time instead of in parallel, because their replies
    were too large to buffer.
    """
    one_by_one_until: int = 0
    """The value of `answered_commands` before which no pipeline is combined."""
    has_waited: bool = False
    """Whether the current pipeline has waited for a window, or behind a request that timed out. Its commands
    then do not wait again for a group that is stalled.
    """
    timed_out_groups: frozenset[int] = frozenset()
    """The groups in which the current pipeline has timed out, most recently at `timed_out_ns`."""
    timed_out_ns: int = 0
    is_plain: bool = False
    """Whether the connection is known to satisfy `uses_no_features`, with at most one command outstanding,
    which `DirectDispatch` has submitted or whose reply is ready. Whatever may end that clears this flag.
    """

    # -- outstanding commands

    outstanding: int = 0
    """The number of commands that were dispatched and are not yet answered. Never negative."""
    # The kind of all outstanding commands, `LOG` or `READ`. Always `IDLE` when none is outstanding.
    mode: int = IDLE
    group_id: int = NO_GROUP
    """The ID of the replication group that all outstanding commands belong to."""
    runs_alone: bool = False
    """Whether the last request went to an executor other than a group. See `can_pipeline`."""
    pending_reads: Request | None = None
    """The reads whose ReadIndex round has not started yet, so that more reads can join them."""

    # -- retries

    requeued_count: int = 0
    """The number of requeued commands at the head of `queue`. Commands requeued later go behind them."""
    original_command: list[bytes] | None = None
    """The command as the client sent it, while a part or a rewritten form of it is outstanding.

    Nothing is pipelined behind it, and on a retry this original is requeued.
    """
    maybe_executed: list[list[bytes]] = []
    """The requeued commands that an earlier attempt may have executed, at least in part."""
    partial_flush: tuple[list[bytes], frozenset[int]] | None = None
    """The last flush that was requeued, and the numbers of the groups that it had already emptied."""
    refreshed_command: list[bytes] | None = None
    """The command that is being retried after a refresh of the catalogue, which may have been stale."""
    checkpoint: Checkpoint | None = None
    held_commands: list[list[bytes]] = []
    """The commands that wait for the end of an outage. They precede all outstanding and queued commands."""
    dependents: Callable[[], Iterable[Connection]] | None = None
    """For an internal connection, returns the connections that wait for its replies."""
    is_unwanted: bool = False
    """Whether the replies to these proxied commands are no longer awaited."""
    is_held_for_client: bool = False
    """Whether this fork waits for the end of an outage itself, because its siblings may have written."""
    asks_for_errors: bool = False
    """Whether the client is comity's own, and handles the errors of an outage itself."""
    has_short_deadline: bool = False
    """Whether the client's library resends a command that gets no prompt reply. See `ShortDeadlines`."""
    trial_position: int = -1
    """The value of `answered_commands` during which `is_on_trial` holds."""

    # -- replies

    output: list[bytes] = []
    """The replies and pushes to send at the end of this turn. The reply to a plain connection (see
    `is_plain`) may bypass this list.
    """
    flush_scheduled: bool = False
    """Whether `ClientManager.collect_output` will hand this connection's output to the I/O driver in this
    turn.
    """
    on_output: Callable[[], None] | None = None
    """For an internal connection, the callback that consumes `output`. It is called at the end of each turn
    in which the connection was answered. A client has one during `HELD_OUTPUT`.
    """
    suppressed_replies: int = 0
    """The number of upcoming replies to discard, see CLIENT REPLY."""
    pushes_after_reply: list[bytes] = []
    """Push messages that the client's own command caused. They are sent after its reply."""
    reply_filter: Callable[[Request, bytes], bytes | None] | None = None
    """While EXEC is outstanding, an optional callback that receives each reply. It returns the reply for the
    client, or None to withhold it.
    """
    executing_commands: Sequence[tuple[CommandInfo, list[bytes]]] = ()
    """The commands of the transaction whose EXEC is outstanding, for statistics."""
    recording: Recording | None = None
    """The record of the command that is answered next, if that command is destructive."""

    # -- closing

    # Whether the connection will be closed once its outstanding commands are answered.
    closing: bool = False
    closed: bool = False
    close_callbacks: dict[Callable[[Connection], None], None] = {}
    """The callbacks to run when the connection closes."""

    # -- statistics

    is_uncounted: bool = False
    """Whether statistics, MONITOR and SLOWLOG leave out the connection's commands, because it runs a
    sub-request, belongs to the consistency probe, or carries a proxied access to one of the probe's keys.
    """
    is_own: bool = False
    """Whether the dashboard's figures leave out the connection: it serves the probe or the key browser."""
    last_command: str = ""
    """The name of the last dispatched command."""
    last_subcommand: bytes = b""
    """The first argument of the last command that the node ran itself, if that command has subcommands."""
    last_served_ns: int = 0
    """When `output` was last sent, or a wait last ended."""
    last_error_ns: int = -1
    """When the client last got an error reply."""
    received_bytes: int = 0
    sent_bytes: int = 0
    answered_commands: int = 0
    """The number of commands answered on this connection."""

    # -- plain connections

    def uses_no_features(self) -> bool:
        """Return whether this client has no buffered input, and no state that affects how its next command is
        dispatched or answered, other than its user, database, protocol and consistency level.
        """
        return self.input.parser.accepts_single and not (
            self.queue
            or self.multi.commands is not None
            or self.multi.size_bytes
            or self.reply_filter
            or self.recording
            or self.subscriber.subscriptions
            or self.subscriber.tracking
            or self.suppressed_replies
            or self.pushes_after_reply
            or self.tracing.span
            or self.tracing.parent
            or self.session.awaited_index
            or self.is_uncounted
            or self.is_own
            or self.on_output
            or self.waits
            or self.input.paused
            or self.closing
            or self.input.final_error is not None
        )

    def end_plain(self) -> None:
        """Send the next command and reply along the general path, because a feature may now apply to them."""
        self.is_plain = False

    # -- queued commands

    def on_input(self, now_ns: int, size: int) -> None:
        """Record that bytes have arrived which take the general path."""
        self.last_input_ns, self.is_plain = now_ns, False
        self.received_bytes += size

    def enqueue(self, commands: Collection[list[bytes]], size: int) -> None:
        """Add commands of about `size` bytes to the end of the queue."""
        if not self.queue:
            self.queue_bytes, self.serial_reads = 0, False
        self.queue.extend(commands)
        self.queue_bytes += size
        self.unobserved += len(commands)

    def mark_observed(self) -> int:
        """Record that all dequeued commands have been seen, and return how many of them are new."""
        if (count := self.unobserved - len(self.queue)) <= 0:
            return 0
        self.unobserved -= count
        self.unobserved_inner = 1
        return count

    def take(self) -> list[bytes]:
        """Dequeue the first command. If it becomes part of a request, `on_dequeued` must follow."""
        return self.queue.popleft()

    def take_many(self, count: int) -> list[list[bytes]]:
        """Dequeue the first `count` commands, like `take`."""
        queue = self.queue
        return self.take_all() if count == len(queue) else [queue.popleft() for _ in range(count)]

    def take_all(self) -> list[list[bytes]]:
        """Dequeue all commands, like `take`."""
        commands = list(self.queue)
        self.queue.clear()
        return commands

    def rewrite_queue(self, rewrite: Callable[[list[bytes]], list[bytes]]) -> None:
        """Replace each queued command with what `rewrite` returns for it."""
        self.queue.extend(map(rewrite, self.take_all()))

    def take_alone(self) -> list[bytes]:
        """Dequeue a command behind which nothing may be pipelined."""
        self.runs_alone = True
        return self.queue.popleft()

    def on_dequeued(self, request: Request, total: int) -> None:
        """Set the size of a request that was made from the first of `total` queued commands."""
        if not self.queue:
            request.size, self.queue_bytes = self.queue_bytes, 0
        else:
            if self.queue_bytes > EXACT_SIZE_THRESHOLD_BYTES:
                request.size = sum([len(word) for command in request.commands for word in command])
            else:
                request.size = self.queue_bytes * len(request.commands) // total
            self.release_bytes(request.size)
        if not self.outstanding:
            self.runs_alone = False

    def release_bytes(self, size: int) -> None:
        """Stop counting the bytes of commands that have left the queue."""
        self.queue_bytes = max(0, self.queue_bytes - size)

    def put_back(self, commands: Sequence[list[bytes]], size: int = 0) -> None:
        """Return commands that are not outstanding to the head of the queue, unless that was discarded."""
        if not (self.closed or self.closing):
            self.queue_bytes = size + (self.queue_bytes if self.queue else 0)
            self.queue.extendleft(reversed(commands))

    def cover_reads(self, reads: Sequence[list[bytes]], epoch: int) -> None:
        """Put back reads for which the replica will be recent enough once nothing is outstanding."""
        self.queue.extendleft(reversed(reads))
        self.covered_reads, self.cover_epoch = len(reads), epoch

    def uncover_reads(self) -> int:
        """End the exemption of `cover_reads`, and return how many reads had it."""
        count, self.covered_reads = self.covered_reads, 0
        return count

    def read_serially(self) -> None:
        """Send the rest of the pipeline to one group at a time, because its replies are too large."""
        self.serial_reads, self.covered_reads = True, 0

    def may_combine(self) -> bool:
        """Return whether this is a client with no state that applies to just one of its next commands."""
        return self.number > 0 and not (
            self.is_uncounted
            or self.multi.watches
            or self.multi.unconfirmed_watch
            or self.subscriber.subscriptions
            or self.subscriber.tracking
            or self.tracing.parent
            or self.recording
            or (self.maybe_executed and self.may_have_executed(self.queue[0]))
            or self.is_on_trial
        )

    def may_lock(self, groups: Iterable[int] = ()) -> bool:
        """Return whether a transaction may use two-phase commit, with these groups by number."""
        lockable = self.lockable_groups
        return lockable is None or (bool(lockable) and lockable.issuperset(groups))

    def run_one_by_one(self, count: int) -> None:
        """Keep the next `count` commands out of combined pipelines."""
        self.one_by_one_until = self.answered_commands + count

    def on_waited(self) -> None:
        """Record that the current pipeline has been held up; see `has_waited`."""
        if not self.has_waited:
            self.has_waited, self.timed_out_groups = True, frozenset()

    def on_timed_out(self, now_ns: int) -> None:
        """Like `on_waited`, for commands that their group has not served."""
        self.on_waited()
        self.timed_out_groups |= {self.group_id}
        self.timed_out_ns = now_ns

    def begin_pipeline(self) -> None:
        """Give the next commands their own chance to wait for a stalled group."""
        self.has_waited, self.timed_out_groups = False, frozenset()

    def dispatch_wrapped(
        self, wrapper: list[bytes], inner: list[bytes], dispatch: Callable[[Connection], None]
    ) -> None:
        """Dispatch only the command inside `wrapper`. For a wait or a retry, the wrapper is requeued."""
        rest, waiting = self.queue, self.queue_bytes
        self.queue, self.queue_bytes = deque([inner]), sum(map(len, inner))
        unobserved, self.unobserved = self.unobserved, self.unobserved_inner
        try:
            dispatch(self)
        finally:
            self.unobserved_inner, self.unobserved = self.unobserved, unobserved
            left, self.queue, self.queue_bytes = self.queue, rest, waiting
        if self.held_commands:
            self.held_commands = [wrapper]
        elif left and not self.closing:
            self.queue.appendleft(wrapper)
            self.covered_reads = 0
        elif self.outstanding:
            self.original_command = wrapper

    # -- outstanding commands

    def can_pipeline(self, group_id: int, kind: int) -> bool:
        """Return whether a command may start while others are outstanding. A write may follow writes,
        and a read may follow reads whose ReadIndex round has not started.

        Those must have gone straight to the same group. Any other executor may retry its request, or change
        the connection's state when it ends. A retried EXEC, for example, reopens its transaction, which would
        then swallow the commands that are retried with it. A flush behind another would pass for recorded.
        """
        return (
            not self.runs_alone
            and self.original_command is None
            and self.recording is None
            and group_id == self.group_id
            and (self.has_joinable_reads if kind == READ else self.mode == LOG)
        )

    @property
    def has_joinable_reads(self) -> bool:
        """Whether `pending_reads` is still unanswered. It may have ended before its round could start."""
        return self.pending_reads is not None and not self.pending_reads.done

    def bar_pipelining(self) -> None:
        """Start no command until the outstanding ones are answered."""
        self.runs_alone = True

    def add_outstanding(self, mode: int, group_id: int, count: int = 1) -> None:
        """Record that `count` more commands of kind `mode` (`LOG` or `READ`) are outstanding in a replication
        group.
        """
        self.mode = mode
        self.group_id = group_id
        self.outstanding += count

    def move_to(self, group_id: int) -> None:
        """Record which group serves the current commands."""
        self.group_id = group_id

    def await_round(self, request: Request, group_id: int) -> None:
        """Count reads as outstanding, and let later ones join them until their ReadIndex round starts."""
        self.add_outstanding(READ, group_id, request.count)
        self.pending_reads = request if request.info.kind == READ else None

    def join_pending_reads(self, request: Request) -> bool:
        """Add reads of any level to `pending_reads` and return True, if there are such."""
        if not self.outstanding or (joined := self.pending_reads) is None or joined.done:
            return False
        joined.commands += request.commands
        joined.count += request.count
        joined.is_uniform = False
        self.outstanding += request.count
        return True

    def finish(self, count: int = 1) -> None:
        """Stop counting commands that are about to be answered, requeued or submitted again."""
        assert count <= self.outstanding, f"connection {self.number} got too many replies"
        self.outstanding -= count
        if not self.outstanding:
            self.mode = IDLE

    def become_idle(self) -> None:
        """Forget what applied to the commands that were outstanding."""
        self.mode, self.requeued_count = IDLE, 0
        self.original_command = self.pending_reads = None

    # -- retries

    def requeue(self, commands: list[list[bytes]], first: bool) -> None:
        """Return finished commands to the queue, in the form in which the client sent them. With `first`,
        they stay ahead of commands that are requeued later.
        """
        self.covered_reads, self.is_plain = 0, False
        whole, self.original_command = self.original_command, None
        if self.closed or self.closing:
            return
        commands = commands if whole is None else [whole]
        for at, command in enumerate(commands, self.requeued_count):
            self.queue.insert(at, command)
        if first:
            self.requeued_count += len(commands)

    def requeue_reads(self, reads: list[list[bytes]], epoch: int) -> None:
        """Return reads that lacked time or room to the queue. A client's need no new ReadIndex round."""
        whole, self.original_command = self.original_command, None
        self.cover_reads(reads if whole is None else [whole], epoch)
        if whole is not None or self.number < 0:
            self.covered_reads = 0

    def give_up_retries(self) -> Iterator[list[bytes]]:
        """After a failed request, dequeue the commands before it that were waiting to be retried. The reads
        behind it can no longer rely on it for freshness.
        """
        count, self.requeued_count, self.covered_reads = self.requeued_count, 0, 0
        for _ in range(min(count, len(self.queue))):
            yield self.queue.popleft()

    def return_to_sender(self) -> None:
        """Have all further proxied commands rejected as misrouted, for their sender to retry in order."""
        self.proxied_group = REROUTED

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

    def skip_on_retry(self, flush: list[bytes], group_ids: frozenset[int]) -> None:
        """Record the groups that the next attempt of a flush must leave alone."""
        self.partial_flush = flush, group_ids

    def mark_refreshed(self, args: list[bytes]) -> None:
        """Record that the node has caught up with the catalogue for the retry of this command."""
        self.refreshed_command = args

    def take_refreshed(self, args: list[bytes]) -> bool:
        """Return whether this attempt follows `mark_refreshed`."""
        refreshed, self.refreshed_command = self.refreshed_command, None
        return refreshed is args

    # -- outages, see `comity.node.clients.outage`

    def origins(self) -> list[Connection]:
        """Return the connections on whose behalf this one sends commands, or else itself."""
        if self.dependents is None:
            return [self]
        return [origin for each in self.dependents() for origin in each.origins()]

    def act_for(self, dependents: Callable[[], Iterable[Connection]]) -> None:
        """Set `dependents`."""
        self.dependents = dependents

    def mark_unwanted(self) -> None:
        """Set `is_unwanted`."""
        self.is_unwanted = True

    def ask_for_errors(self) -> None:
        """Exempt the connection from `comity-outage wait`."""
        self.asks_for_errors = True

    def use_short_deadline(self, is_on: bool) -> None:
        """Set `has_short_deadline`."""
        self.has_short_deadline = is_on

    def begin_trial(self) -> None:
        """Set `is_on_trial` for the next command. No earlier one may be unanswered."""
        self.trial_position = self.answered_commands

    @property
    def is_on_trial(self) -> bool:
        """Whether the first unanswered command is a script that must not take a job. See `WorkerGrace`."""
        return self.trial_position == self.answered_commands

    def hang_up(self) -> None:
        """Close without another reply, because the client would take it for that of an earlier command."""
        self.suppressed_replies, self.closing = _ALL_REPLIES, True
        self.held_commands = []
        self.discard_input()

    # -- replies

    def count_reply(self) -> bool:
        """Count one command as answered, and return whether the client wants its reply."""
        if self.held_commands:
            self.hang_up()
        self.unobserved = min(self.unobserved, len(self.queue))  # A rejected command is never observed.
        self.answered_commands += 1
        return not (self.suppressed_replies and self.skips_reply())

    def add_replies(self, replies: list[bytes]) -> None:
        """Count commands as answered, and add the replies that the client wants to the output."""
        if self.held_commands:
            self.hang_up()
        self.checkpoint = None
        self.answered_commands += len(replies)
        if self.suppressed_replies:
            replies = [reply for reply in replies if not self.skips_reply()]
        if not self.closed:
            self.output += replies
            if self.pushes_after_reply:
                self.release_pushes()

    def release_pushes(self) -> None:
        """Add the push messages that were waiting for a reply to the output."""
        self.output += self.pushes_after_reply
        self.pushes_after_reply = []

    def suppress_replies(self, count: int) -> None:
        """Discard exactly the next `count` replies."""
        self.suppressed_replies = count

    def answer_early(self, errors: list[bytes], queue: list[list[bytes]]) -> None:
        """Send `errors` in place of the next replies, and replace the queue with one of the same length."""
        self.output += errors
        self.suppressed_replies += len(errors)
        self.queue.clear()
        self.queue.extend(queue)
        self.covered_reads, self.is_plain, self.runs_alone = 0, False, True

    def skips_reply(self) -> bool:
        """Use up one of the `suppressed_replies`, and return whether there was one."""
        if not self.suppressed_replies:
            return False
        self.checkpoint = None
        self.suppressed_replies -= 1
        return True

    def begin_exec(self, commands: Sequence[tuple[CommandInfo, list[bytes]]]) -> None:
        """Record that the next reply is that of a transaction with these commands."""
        self.executing_commands = commands

    def end_exec(self) -> Sequence[tuple[CommandInfo, list[bytes]]]:
        """Return the commands of the transaction that is being answered."""
        commands, self.executing_commands = self.executing_commands, ()
        return commands

    def filter_replies(self, reply_filter: Callable[[Request, bytes], bytes | None] | None) -> None:
        """Install or remove the `reply_filter`."""
        self.reply_filter, self.is_plain = reply_filter, False

    def record_reply(self, recording: Recording | None) -> None:
        """Install or remove the record that the next reply completes."""
        self.recording, self.is_plain = recording, False

    def divert_output(self, on_output: Callable[[], None] | None) -> None:
        """Have `on_output` called in place of sending the output. None ends that."""
        self.on_output, self.is_plain = on_output, False

    def schedule_flush(self, due: list[Connection]) -> None:
        """Join the connections whose output is collected at the end of this turn."""
        if not self.flush_scheduled:
            self.flush_scheduled = True
            due.append(self)

    def flush(self, sent: list[tuple[int, bytes]], now_ns: int) -> bool:
        """Add the output to `sent`, unless it is diverted. Return whether the socket must now be closed."""
        self.flush_scheduled = False
        if not self.closing:
            self.last_served_ns = now_ns
        if self.closed:
            return False
        if self.on_output is not None:
            self.on_output()
            return False
        if len(self.output) > 1 and max(map(len, self.output)) > MAX_JOINED_BYTES:
            for reply in [each for each in self.output if len(each) > MAX_JOINED_BYTES]:
                self.flush_first(self.output.index(reply), sent)
                self.flush_first(1, sent)
        if self.output:
            data, self.output = b"".join(self.output), []
            self.sent_bytes += len(data)
            sent.append((self.number, data))
        return self.closing and not self.outstanding

    def flush_first(self, count: int, sent: list[tuple[int, bytes]]) -> None:
        """Add the first `count` items of the output to `sent`."""
        data = b"".join(self.output[:count])
        del self.output[:count]
        if data and not self.closed:
            self.sent_bytes += len(data)
            sent.append((self.number, data))

    def take_output(self) -> list[bytes]:
        """Remove and return the replies of an internal connection."""
        output, self.output = self.output, []
        return output

    # -- closing

    def begin_close(self) -> None:
        """Start no further command. The socket is closed once the outstanding ones are answered."""
        self.closing = True
        self.discard_input()

    def on_closed(self) -> None:
        """Record that the socket is closed, and release what the client has held."""
        self.closed = True
        for callback in self.close_callbacks:
            callback(self)
        self.discard_input()

    def close_internal(self) -> None:
        """Close an internal connection, and break its reference cycle through the `on_output` callback."""
        self.closed, self.on_output = True, None

    def discard_input(self) -> None:
        """Discard all input that has not been dispatched, including an open transaction."""
        if self.held_commands:
            self.hang_up()
        self.queue.clear()
        self.is_plain = False
        if self.proxied_group == NO_GROUP:
            self.input.parser = RequestParser()
        self.input.partial_bytes, self.input.unparsed = 0, b""
        self.multi.discard()

    def call_on_close(self, callback: Callable[[Connection], None]) -> None:
        """Add to `close_callbacks`. They run once each, in the order in which they were first added."""
        self.close_callbacks[callback] = None

    # -- the context of the next commands

    def select(self, database: int) -> None:
        """Run the next commands in another database."""
        self.database = database

    def greet(self, protocol: int, name: bytes) -> None:
        """Apply a successful HELLO."""
        self.protocol, self.options.name = protocol, name

    def reset(self) -> None:
        """Apply RESET, apart from the login."""
        self.multi.discard()
        for callback in self.close_callbacks:
            callback(self)
        self.protocol, self.database, self.suppressed_replies = 2, 0, 0
        self.session, self.login.follower, self.login.pin = Session(), "", None
        self.login.expects_debugger = self.login.is_copying = False
        self.options = Options(library=self.options.library, has_node_scope=self.on_cluster_port)

    @contextmanager
    def in_script(self) -> Iterator[None]:
        """Run a node command for a script, which gets RESP2 and remains the client's last command."""
        protocol, last_command, self.protocol = self.protocol, self.last_command, 2
        yield
        self.protocol, self.last_command = protocol, last_command

    def note_command(self, name: str) -> None:
        """Record the command that CLIENT LIST shows, and that an error is counted for."""
        self.last_command = name

    def note_error(self, now_ns: int) -> None:
        """Set `last_error_ns`."""
        self.last_error_ns = now_ns

    def note_subcommand(self, name: bytes) -> None:
        """Record the subcommand that CLIENT LIST shows."""
        self.last_subcommand = name

    def count_traffic(self, is_counted: bool) -> None:
        """Include the connection in the statistics, or leave it out."""
        self.is_uncounted, self.is_own, self.is_plain = not is_counted, not is_counted, False

    def mark_as_own(self) -> None:
        """Set `is_own`."""
        self.is_own, self.is_plain = True, False

    @property
    def position(self) -> int:
        """The number of commands that are answered or outstanding."""
        return self.answered_commands + self.outstanding

    def startable(self, limit: int) -> int:
        """Return how many queued commands may start with the first one, including it, and at most `limit`."""
        return max(1, min(limit, self.forecast.end - self.position))

    @property
    def next_database(self) -> int:
        """The database in which the next command will run, considering a SELECT that is queued in MULTI."""
        return self.database if self.multi.database is None else self.multi.database

    @property
    def buffered_bytes(self) -> int:
        """The size of undispatched input: a partial request, an open transaction and queued commands."""
        return self.input.partial_bytes + self.multi.size_bytes + (self.queue_bytes if self.queue else 0)
