"""CLIENT PAUSE: suspends client commands for a while, for example during a planned failover."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from comity.node.clients.command_info import LOCAL, CommandIndex, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.waits import PAUSED, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.command_table import find, nested_command
from comity.store.commands import one_phase, two_phase
from comity.store.commands.transactions import decode_exec


@dataclass(eq=False)
class Pause:
    """The state of CLIENT PAUSE on this node, and the connections that it holds."""

    context: NodeContext
    waits: Waits
    command_index: CommandIndex
    declares_no_writes: Callable[[list[bytes]], bool]
    """Returns whether a command calls a script or function with the flag `no-writes`."""
    on_change: Callable[[], None]
    since_ns: int = 0
    until_ns: int = 0
    """The end of the pause, or 0 if there is none."""
    cluster_until_ns: int = 0
    """The end of the part that covers all nodes."""
    holds_peers: bool = False
    """Whether it covers the commands that other nodes pass on. If those are paused too, such commands began
    before the pause and must end.
    """
    writes_only: bool = False
    paused_connections: dict[int, Connection] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.CLIENT_PAUSE, self.end)

    def begin(self, wait_ns: int, writes_only: bool, *, holds_peers: bool) -> None:
        """Pause commands for `wait_ns`. A pause in progress is never shortened or relaxed to writes only."""
        in_progress = self.context.now_ns < self.until_ns
        if not in_progress:
            self.since_ns = self.context.now_ns
        self.writes_only = writes_only and (self.writes_only or not in_progress)
        self.holds_peers = holds_peers or (self.holds_peers and in_progress)
        if not holds_peers:
            self.cluster_until_ns = max(self.cluster_until_ns, self.context.now_ns + wait_ns)
        self.until_ns = max(self.until_ns, self.context.now_ns + wait_ns)
        self.timer.set(self.until_ns or NEVER)
        self.on_change()

    def hold_if_paused(self, connection: Connection) -> bool:
        """During a pause, return whether it covers a connection's next command, which then waits."""
        if connection.number < 0 and not self.holds_peers:  # It is internal, and serves a started command.
            return False
        if not self.covers(connection.queue[0], connection.multi.commands or ()):
            return False
        self.paused_connections[connection.number] = connection
        self.waits.begin(connection, PAUSED)
        return True

    def covers(self, args: list[bytes], queued: Sequence[tuple[CommandInfo, list[bytes]]] = ()) -> bool:
        """Return whether a command must wait during the pause. Those about the client or node never do."""
        args = nested_command(args) or args
        if args[0].upper() != b"EXEC":
            return self._covers_command(args)
        # Another node sends a whole transaction as the arguments of EXEC.
        commands = decode_exec(args)[1] if len(args) > 1 else [each for _, each in queued]
        return any(self._covers_command(nested_command(each) or each) for each in commands if each)

    def _covers_command(self, args: list[bytes]) -> bool:
        info = self.command_index.find(args[0])
        if info is None or not info.min_args <= len(args) <= info.max_args:
            return False
        if not self.writes_only and (info.kind != LOCAL or info.is_search):
            return True
        if info.runs_script and self.declares_no_writes(args):
            return False
        return info.changes_data_with(args) or "publishes" in info.command.flags

    def withdraw_prepares(self, commands: list[list[bytes]]) -> None:
        """During a pause, change another node's requests to prepare writes, so that the group votes no.

        Their coordinator then retries. Delaying them instead would keep the keys of other groups locked.
        """
        for args in commands:
            if args[0] in (two_phase.PREPARE, one_phase.COMMIT) and (txn := two_phase.decode_prepare(args)):
                _, _, steps = txn
                if any((command := find(each[0])) and "write" in command.flags for each in steps):
                    args[2] = b"%d" % two_phase.WITHDRAWN_VERSION

    def end(self) -> None:
        """End the pause and resume the connections that it held."""
        self.until_ns = self.cluster_until_ns = 0
        self.holds_peers = False
        self.timer.set(NEVER)
        self.on_change()
        held, self.paused_connections = self.paused_connections, {}
        for connection in held.values():
            self.waits.end(connection, PAUSED)
