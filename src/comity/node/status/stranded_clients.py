"""Disconnects the clients of a node that has stayed cut off from the majority.

Sentinel clients and load balancers choose a node only when they connect. A node cannot tell its own isolation
from an outage of the whole cluster, in which a close only does harm: Celery, for example, repeats jobs. So
it waits well beyond an election, and keeps the clients that come back, because those have no better node.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

from comity.node.clients.connection import SENTINEL, Connection
from comity.node.clients.held_commands import needs_outage_errors
from comity.node.clients.manager import ClientManager
from comity.node.clients.own_traffic import is_tool
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.node.status.readiness import Readiness
from comity.replica import NEVER
from comity.units import SECOND_NS

PATIENCE_NS = 15 * SECOND_NS


@dataclass(eq=False)
class StrandedClients:
    """Closes the connections that a node without a metadata leader cannot serve, once for each outage."""

    context: NodeContext
    router: KeyRouter
    readiness: Readiness
    clients: ClientManager
    _released_ns: int = -1
    """When the patience last ran out. Connections that are opened later in the same outage stay."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.STRANDED_CLIENTS, self.tick)

    def tick(self) -> None:
        """Call this every few seconds. A spared client is judged again, as it may turn to other keys."""
        context, metadata = self.context, self.router.default
        self._timer.set(NEVER)
        if metadata.leader or not self.router.ready or context.stopping or self._is_gateway():
            return
        due_ns = metadata.leader_changed_ns + self._patience_ns()
        if context.now_ns < due_ns:
            self._timer.set(due_ns)
            return
        if self._released_ns <= metadata.leader_changed_ns:
            self._released_ns = context.now_ns
        serves = cache(self._serves)
        stranded = [each for each in self.clients.connections.values() if self._is_stranded(each, serves)]
        for connection in stranded:
            self.clients.close(connection)
        if stranded:
            context.log_event("clients closed: the node is cut off", count=len(stranded))

    def _is_gateway(self) -> bool:
        """Return whether this node has no vote. The clients of a gateway know no other address."""
        return self.context.node not in self.router.default.core.members.voters

    def _hides_errors(self) -> bool:
        return self.context.settings.text("comity-outage") == "wait"

    def _patience_ns(self) -> int:
        context = self.context
        promised_ns = context.outage_limit_ns if self._hides_errors() else 0
        return max(PATIENCE_NS + context.timeout_extension.ns, promised_ns)

    def _is_stranded(self, connection: Connection, serves: Callable[[int, int, bool, str], bool]) -> bool:
        has_come_back = connection.connected_ns >= self._released_ns
        if has_come_back or connection.closing or not connection.address or is_tool(connection):
            return False
        if connection.subscriber.subscriptions:  # It misses whatever the majority publishes.
            return True
        if needs_outage_errors(connection) or connection.role == SENTINEL:
            return False
        if connection.last_error_ns < self.router.default.leader_changed_ns and not self._hides_errors():
            return False  # The outage has not affected it yet.
        last = self.clients.command_index.find(connection.last_command.encode())
        writes = last is not None and last.may_change_data
        return not serves(connection.database, connection.group_id, writes, connection.session.level)

    def _serves(self, database: int, group_id: int, writes: bool, level: str) -> bool:
        """Return whether a client's last group works here, or any in its database if that one is unknown."""
        groups = [self.router.serving_handle(group_id)]
        if groups[0] is self.router.unknown_placeholder:
            table = self.router.tables[database]
            groups = [
                each for owner in (table.default_owner, *table.owners.values()) for each in owner.groups
            ]
        return any(self.readiness.can_run(group, writes, level) for group in groups)
