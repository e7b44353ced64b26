"""Tells `Outage` when the groups that a held command needs answer again.

One read per group asks for all clients. If their own commands waited in the group instead, those could run
after a client has left or has lost its permission.
"""

from dataclasses import dataclass, field
from functools import partial

from comity.node.clients.command_info import LOCAL
from comity.node.clients.connection import Connection
from comity.node.clients.outage import is_outage_error
from comity.node.dispatch.local import Commands
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.local import ByzantineReplicaBase
from comity.replica import LINEARIZABLE
from comity.store.command_table import arity_fits, keys_of

MAX_ROUTED = 16
"""Only this many commands of a transaction, and keys of a command, are considered."""


@dataclass(eq=False)
class Recovery(Commands):
    """The reads that wait for groups on behalf of held clients."""

    _answered_ns: dict[int, int] = field(default_factory=dict)
    """When each group last answered such a read."""
    _asked: set[GroupHandle] = field(default_factory=set)

    def has_recovered(self, connection: Connection, since_ns: int) -> bool:
        """Return whether the groups of a client's first held command have answered, and ask the others."""
        silent = {
            group: key
            for group, key in self._groups_of(connection).items()
            if self._answered_ns.get(group.number, 0) <= since_ns and _can_be_asked(group)
        }
        for group, key in silent.items():
            if group not in self._asked and self.admission.rejection(group, write=False) is None:
                self._asked.add(group)
                submit_or_fail(group, [[b"TYPE", key]], partial(self._on_reply, group))
        return not silent

    def _groups_of(self, connection: Connection) -> dict[GroupHandle, bytes]:
        """Return the groups that the command or its transaction needs, each with one of its keys."""
        table, keys = self.router.tables[connection.database], list[bytes]()
        queued = [args for _, args in (connection.multi.commands or [])[:MAX_ROUTED]]
        for args in (connection.held_commands[0], *queued):
            info = self.admission.command_index.find(args[0])
            if info and (info.kind != LOCAL or info.runs_script) and arity_fits(info.command, len(args)):
                keys += keys_of(info.command, args)[:MAX_ROUTED] or [b""]
        return {table.route_key(key): key for key in keys} if table.exists else {}

    def _on_reply(self, group: GroupHandle, replies: list[bytes]) -> None:
        self._asked.discard(group)
        if not is_outage_error(replies[0]):
            self._answered_ns[group.number] = self.context.now_ns


def _can_be_asked(group: GroupHandle) -> bool:
    is_linearizable = group.has_log and LINEARIZABLE in group.guarantees.levels
    return is_linearizable and not isinstance(group, ByzantineReplicaBase)
