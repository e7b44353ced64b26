"""CLIENT PAUSE: suspends client commands for a while, for example during a planned failover."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.clients.command_info import LOCAL, READ, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.waits import PAUSED, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.command_table import nested_command


@dataclass(eq=False)
class Pause:
    """The state of CLIENT PAUSE on this node, and the connections that it holds."""

    context: NodeContext
    waits: Waits
    until_ns: int = 0
    """The end of the pause, or 0 if there is none."""
    writes_only: bool = False
    paused_connections: dict[int, Connection] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.CLIENT_PAUSE, self.end)

    def begin(self, wait_ns: int, writes_only: bool) -> None:
        """Pause commands for `wait_ns`. A pause in progress is never shortened or relaxed to writes only."""
        in_progress = self.context.now_ns < self.until_ns
        self.writes_only = writes_only and (self.writes_only or not in_progress)
        self.until_ns = max(self.until_ns, self.context.now_ns + wait_ns)
        self.timer.set(self.until_ns or NEVER)

    def hold_if_paused(self, connection: Connection, find: Callable[[bytes], CommandInfo | None]) -> bool:
        """Return whether the connection's next command must wait for the end of the pause, and if so remember
        to resume the connection. Commands that the node answers itself never wait, except for FT.*, and
        neither do reads if only writes are paused. Call this only during a pause.
        """
        args = connection.queue[0]
        info = find((nested_command(args) or args)[0])
        if info is None or (info.kind == LOCAL and not info.is_search):
            return False
        if self.writes_only and (info.kind == READ or (info.is_search and "readonly" in info.command.flags)):
            return False
        self.paused_connections[connection.number] = connection
        self.waits.begin(connection, PAUSED)
        return True

    def end(self) -> None:
        """End the pause and resume the connections that it held."""
        self.until_ns = 0
        self.timer.set(NEVER)
        held, self.paused_connections = self.paused_connections, {}
        for connection in held.values():
            self.waits.end(connection, PAUSED)
