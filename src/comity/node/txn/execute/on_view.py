"""Runs a long MULTI that only reads from one local replica on an immutable view, instead of in the log.

The view is taken when a linearizable read is answered, and the transaction takes effect at that moment. If
its result depends on the time, an empty log entry takes the place of that read, and advances the group's
clock. Until its reply the transaction has no effect, so if anything is in doubt, it is routed again and takes
the usual path.
"""

from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter

from comity.node.clients.command_info import READ, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.request_memory import Use
from comity.node.runtime.turn import LongTask
from comity.node.txn.participants import one_group_rejection, unsupported_error
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import Backlog, QueuedCommands, Transaction
from comity.node.txn.validate.read_sets import has_swapped_watches
from comity.replica import LINEARIZABLE
from comity.store.commands.transactions import encode_exec
from comity.store.commands.two_phase import CHANGED, encode_versions
from comity.store.machine.access_tracker import used_keys
from comity.store.machine.lock_checks import key_accesses
from comity.store.machine.long_read import can_read_view
from comity.store.machine.long_transaction import LongTransaction
from comity.store.machine.trial_reads import LARGE_ELEMENTS, SLOW_READS
from comity.store.state.expired_locks import blocks_read

MIN_COMMANDS = 2000
"""A transaction with this many commands is long, and so is one with a long read."""
MIN_LISTED_KEYS = 10_000
"""So is one with KEYS or SCAN in a group that has this many keys."""
COMMANDS_PER_PART = 4000
"""This many commands are routed at a time. A read follows each part, so other clients are served between."""
MAX_WATCHES = 5000
"""The watched keys are checked in one step."""

_info_of, _args_of = itemgetter(0), itemgetter(1)


@dataclass(eq=False, slots=True)
class _Attempt:
    """A transaction on the way to its view."""

    txn: Transaction
    group: LogReplicaBase
    commands: QueuedCommands
    infos: set[CommandInfo]
    """The distinct commands."""
    keys: set[bytes] | None
    """The keys of the watches and of the parts routed so far, or None if they may read any key."""
    has_due_data: bool = False
    """Whether data was due to expire, but the log had not expired it yet."""

    @property
    def is_timed(self) -> bool:
        """Whether the result depends on the time. A watched key changes when it expires."""
        return self.has_due_data or bool(self.txn.watches) or any(info.kind != READ for info in self.infos)


@dataclass(eq=False)
class ViewExecutor(Stage):
    """The execute stage of long transactions that only read."""

    _backlog: Backlog = field(default_factory=Backlog)

    def __post_init__(self) -> None:
        named = self.admission.command_index.of_any_format
        self._listings, self._slow_reads = named((b"KEYS", b"SCAN")), named(SLOW_READS)
        self.context.memory.track(Use.COMMANDS, lambda: self._backlog.size_bytes)

    def may_begin(self, commands: QueuedCommands) -> bool:
        """Return False if `begin` takes no transaction with these commands and argument counts."""
        return self._may_be_long(commands) and all(map(_can_use_view, map(_info_of, commands)))

    def _may_be_long(self, commands: QueuedCommands) -> bool:
        return (
            len(commands) >= MIN_COMMANDS
            or not self._slow_reads.isdisjoint(map(_info_of, commands))
            or max(map(len, map(_args_of, commands))) >= LARGE_ELEMENTS
        )

    def begin(self, txn: Transaction, commands: QueuedCommands, size: int) -> bool:
        """Start an EXEC and return True, or return False if it needs another path."""
        if not (commands and self._may_be_long(commands)):
            return False
        context, connection = self.context, txn.request.connection
        table, infos = self.router.tables[connection.database], set(map(_info_of, commands))
        if (
            connection.multi.take_view_failure()
            or connection.is_tentative
            or connection.subscriber.tracking is not None
            or len(txn.command) > 1
            or not table.exists
            or not all(map(_can_use_view, infos))
            or self._backlog.size_bytes >= context.bounds.waiting_bytes
        ):
            return False
        group = table.route_in_transaction(*commands[0])
        if not isinstance(group, LogReplicaBase):
            return False
        attempt = _Attempt(txn, group, commands, infos, {read[0] for _, read in txn.watches})
        if not (
            self._is_long(attempt)
            and self._can_read(attempt)
            and self._owns_watches(txn, group)
            and self._route_part(attempt, 0)
        ):
            return False
        txn.request.executor, txn.request.size = group, size
        connection.filter_replies(None)  # It has no node commands to run afterwards.
        self._backlog.add(txn)
        self.order.accept(txn, group.number)
        self._wait_after_part(attempt, 0)
        return True

    def _is_long(self, attempt: _Attempt) -> bool:
        group, commands = attempt.group, attempt.commands
        return (
            len(commands) >= MIN_COMMANDS
            or (bool(self._listings & attempt.infos) and group.machine.context.keys >= MIN_LISTED_KEYS)
            or group.count_before_long_read([*map(_args_of, commands)]) < len(commands)
        )

    def _can_read(self, attempt: _Attempt) -> bool:
        """Return whether a view of a replica gives the replies that its log would, apart from locks."""
        group = attempt.group
        return not (
            one_group_rejection(self, group, write=True)
            or unsupported_error(self.router, group)
            or LINEARIZABLE not in group.guarantees.levels
            or group.closed_reason
            or group.installing_snapshot
            or group.frozen
            or (group.access_tracker is not None and any(info.name == "object" for info in attempt.infos))
            or not group.machine.context.runs_requests_whole
        )

    def _owns_watches(self, txn: Transaction, group: GroupHandle) -> bool:
        assert txn.multi is not None
        watched, router = txn.multi[1], self.router
        return (
            len(watched) <= MAX_WATCHES
            and not has_swapped_watches(router, txn)
            and all(number == group.number and router.still_owns(number, key) for number, key in watched)
        )

    def _route_part(self, attempt: _Attempt, start: int) -> bool:
        """Return whether the group owns the keys of the next commands. If so, note those keys."""
        group, part = attempt.group, attempt.commands[start : start + COMMANDS_PER_PART]
        route = self.router.tables[attempt.txn.request.connection.database].route_in_transaction
        if not all(route(info, args) is group for info, args in part):
            return False
        if attempt.keys is not None and not _add_keys(attempt.keys, part):
            attempt.keys = None
        if group.access_tracker is not None:
            group.access_tracker.record_local(used_keys(map(_args_of, part)))
        return True

    def _wait_after_part(self, attempt: _Attempt, start: int) -> None:
        """Wait until the replica is up to date. Then route the next part, or take the view after the last."""
        context, outage, txn, group = self.context, self.clients.outage, attempt.txn, attempt.group
        version, reader, end = context.catalogue_version, new_session(context), start + COMMANDS_PER_PART
        is_last, requested_ms = end >= len(attempt.commands), context.wall_ms
        barrier = encode_exec([], []) if is_last and attempt.is_timed else encode_versions(version, [b""])

        def on_passed(replies: list[bytes]) -> None:
            if (
                replies[0][:1] not in (b"$", b"*")
                or context.catalogue_version != version
                or self.router.serving_handle(group.number) is not group
                or (outage.is_active and outage.is_outdated(txn.request))
                or not self._can_read(attempt)
                or not self._route_part(attempt, end)
                or (is_last and group.guards_expiry)
                or (is_last and group.has_locks and blocks_read(group.machine.context, attempt.keys))
            ):
                self.retries.after_failed_view(txn)
            elif not is_last:
                self._wait_after_part(attempt, end)
            elif not attempt.is_timed and group.machine.is_behind(requested_ms):
                attempt.has_due_data = True
                self._wait_after_part(attempt, end)
            elif all(group.machine.context.unchanged(*read) for _, read in txn.watches):
                txn.request.connection.session.include(reader.session)
                self._run(attempt)
            else:
                self.retries.fail(txn, CHANGED)

        if error := submit(group, [barrier], on_passed, reader):
            on_passed([error])

    def _run(self, attempt: _Attempt) -> None:
        txn, group, connection = attempt.txn, attempt.group, attempt.txn.request.connection
        read = group.machine.begin_long_transaction([*map(_args_of, attempt.commands)], connection.protocol)
        read.counted = {info.command.name: info.command for info in attempt.infos if info.looks_up_keys}

        def is_unwanted() -> bool:
            return read.is_cancelled or connection.closed

        task = LongTask(partial(read.run, is_unwanted), connection.client_id, read.first_bytes, is_unwanted)
        self.context.offload(task, partial(self._finish, txn, group, read))
        self.context.dirty_groups[group.key] = None

    def _finish(self, txn: Transaction, group: LogReplicaBase, read: LongTransaction) -> None:
        group.machine.end_long_read(read)
        if read.reply is None:
            self.retries.after_failed_view(txn)
        else:
            if read.reply[:1] == b"*":
                self._count(txn.request.connection, read)
            self.order.send(txn, read.reply)

    def _count(self, connection: Connection, read: LongTransaction) -> None:
        """Add to the statistics now. Otherwise the event loop would decode the whole reply for them."""
        commands, metrics = connection.end_exec(), self.context.metrics
        if commands and not connection.is_uncounted:
            metrics.keyspace_hits += read.hits
            metrics.keyspace_misses += read.misses
            for position, error in read.errors.items():
                self.clients.stats.count_nested_error(connection, *commands[position], error[:-2])


def _add_keys(found: set[bytes], commands: QueuedCommands) -> bool:
    """Add the keys that commands read to a set, or return False if they may read any key."""
    for info, args in commands:
        if info.single_key and info.command.name not in SLOW_READS:  # This is much faster.
            found.add(args[info.first_key])
            continue
        for keys, _ in key_accesses(args):
            if keys is None:
                return False
            found.update(keys)
    return True


def _can_use_view(info: CommandInfo) -> bool:
    only_reads = info.kind == READ or "timed" in info.command.flags
    is_plain = not (info.node_subcommands or info.may_name_database)
    return only_reads and is_plain and can_read_view([info.command.name])
