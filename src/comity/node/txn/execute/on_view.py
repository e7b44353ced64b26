"""Runs a long MULTI that only reads from one local replica on an immutable view, instead of in the log.

The view is taken when a linearizable read is answered, and the transaction takes effect at that moment. Until
its reply it has no effect, so if anything is in doubt, it is routed again and takes the usual path.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter

from comity.formats.versions import WITH_WHOLE_REQUESTS
from comity.node.clients.command_info import READ, CommandInfo
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.request_memory import Use
from comity.node.runtime.turn import LongTask
from comity.node.txn.participants import one_group_rejection, unsupported_error
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import Backlog, QueuedCommands, Transaction
from comity.replica import LINEARIZABLE
from comity.store.commands.two_phase import encode_versions
from comity.store.machine.long_read import LongRead, can_read_view

MIN_COMMANDS = 2000
"""A transaction with this many commands is long."""
MIN_LISTED_KEYS = 10_000
"""So is one with KEYS or SCAN in a group that has this many keys."""
COMMANDS_PER_PART = 6000
"""This many commands are routed at a time. A read follows each part, so other clients are served between."""

_info_of, _args_of = itemgetter(0), itemgetter(1)


@dataclass(eq=False)
class ViewExecutor(Stage):
    """The execute stage of long transactions that only read."""

    _backlog: Backlog = field(default_factory=Backlog)

    def __post_init__(self) -> None:
        by_name = self.admission.command_index.by_name
        self._listings = frozenset({by_name[b"KEYS"], by_name[b"SCAN"]})
        self.context.memory.track(Use.COMMANDS, lambda: self._backlog.size_bytes)

    def begin(self, txn: Transaction, commands: QueuedCommands, size: int) -> bool:
        """Start an EXEC without watched keys and return True, or return False if it needs another path."""
        if len(commands) < MIN_COMMANDS and self._listings.isdisjoint(map(_info_of, commands)):
            return False
        context, connection = self.context, txn.request.connection
        table = self.router.tables[connection.database]
        if (
            connection.multi.take_view_failure()
            or connection.is_tentative
            or connection.subscriber.tracking is not None
            or len(txn.command) > 1
            or not table.exists
            or not all(map(_can_use_view, set(map(_info_of, commands))))
            or self._backlog.size_bytes >= context.bounds.waiting_bytes
        ):
            return False
        group = table.route_in_transaction(*commands[0])
        if (
            not isinstance(group, LogReplicaBase)
            or not self._can_read(group)
            or (len(commands) < MIN_COMMANDS and group.machine.context.keys < MIN_LISTED_KEYS)
            or not self._owns_part(txn, group, commands, 0)
        ):
            return False
        txn.request.executor, txn.request.size = group, size
        connection.filter_replies(None)  # It has no node commands to run afterwards.
        self._backlog.add(txn)
        self.order.accept(txn, group.number)
        self._read_after_part(txn, group, commands, 0)
        return True

    def _can_read(self, group: LogReplicaBase) -> bool:
        """Return whether a view of a replica gives the replies that its log would."""
        return not (
            one_group_rejection(self, group, write=True)
            or unsupported_error(self.router, group)
            or LINEARIZABLE not in group.guarantees.levels
            or group.closed_reason
            or group.installing_snapshot
            or group.has_locks
            or group.access_tracker is not None
            or group.machine.context.format < WITH_WHOLE_REQUESTS
        )

    def _owns_part(self, txn: Transaction, group: GroupHandle, commands: QueuedCommands, start: int) -> bool:
        route = self.router.tables[txn.request.connection.database].route_in_transaction
        return all(route(info, args) is group for info, args in commands[start : start + COMMANDS_PER_PART])

    def _read_after_part(
        self, txn: Transaction, group: LogReplicaBase, commands: QueuedCommands, start: int
    ) -> None:
        """Wait for a linearizable read. Then route the next part, or take the view after the last."""
        context, outage = self.context, self.clients.outage
        version, reader, end = context.catalogue_version, new_session(context), start + COMMANDS_PER_PART

        def on_read(replies: list[bytes]) -> None:
            if (
                replies[0][:1] != b"$"
                or context.catalogue_version != version
                or self.router.serving_handle(group.number) is not group
                or (outage.is_active and outage.is_outdated(txn.request))
                or not self._can_read(group)
                or not self._owns_part(txn, group, commands, end)
            ):
                self.retries.after_failed_view(txn)
            elif end < len(commands):
                self._read_after_part(txn, group, commands, end)
            else:
                txn.request.connection.session.include(reader.session)
                self._run(txn, group, commands)

        if error := submit(group, [encode_versions(version, [b""])], on_read, reader):
            on_read([error])

    def _run(self, txn: Transaction, group: LogReplicaBase, commands: QueuedCommands) -> None:
        connection = txn.request.connection
        read = group.machine.begin_long_transaction([*map(_args_of, commands)], connection.protocol)

        def is_unwanted() -> bool:
            return read.is_cancelled or connection.closed

        task = LongTask(partial(read.run, is_unwanted), connection.client_id, read.first_bytes, is_unwanted)
        self.context.offload(task, partial(self._finish, txn, group, read))
        self.context.dirty_groups[group.key] = None

    def _finish(self, txn: Transaction, group: LogReplicaBase, read: LongRead) -> None:
        group.machine.end_long_read(read)
        if read.reply is None:
            self.retries.after_failed_view(txn)
        else:
            self.order.send(txn, read.reply)


def _can_use_view(info: CommandInfo) -> bool:
    is_plain = not (info.node_subcommands or info.may_name_database)
    return info.kind == READ and is_plain and can_read_view([info.command.name])
