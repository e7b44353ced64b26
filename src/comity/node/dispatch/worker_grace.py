"""The first phase of a graceful stop: the node hands out no more work, and serves everything else.

A worker records a job some time after it got it, often on another connection, or on a new one. The node
cannot recognize that record, so it waits until its last job is `GRACE_NS` old. Only the client's own node
withholds work: a proxied pop runs, because its worker records the job through the node that sent it.
`RefusedWork` decides what the client sees.

One script may enqueue, fetch and acknowledge, as Dramatiq's does. So a script that arrives alone is put on
trial: it runs, and is discarded and refused if it takes a job. Any other is judged by its text, because the
rest of a pipeline cannot be taken back, and a proxied script runs on a node that is not stopping.
"""

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.drain import DRAIN_TIMEOUT_NS
from comity.node.clients.manager import ClientManager
from comity.node.dispatch.blocking.clients import BlockedClients
from comity.node.dispatch.refused_work import RefusedWork
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER
from comity.store.command_table import TABLE, nested_command
from comity.store.work_commands import WORK_COMMANDS
from comity.units import SECOND_NS

GRACE_NS = 2 * SECOND_NS
"""The time that a worker has to record a job."""
MAX_GRACE_NS = 4 * SECOND_NS
"""The limit on the whole phase, which pops in flight prolong."""
NOTED_COMMANDS = WORK_COMMANDS | {b"CLIENT", b"COMITY.AT"}
"""Until the node stops, only input with one of these has to pass `WorkerGrace.admit`."""
_WORK_INFOS = {name: CommandInfo(TABLE[name]) for name in WORK_COMMANDS}


class _WorkScript(list[bytes]):
    """A script command that has failed its trial."""


@dataclass(eq=False)
class WorkerGrace:
    """Decides which input a stopping node still runs, and when it may begin to close connections."""

    context: NodeContext
    clients: ClientManager
    blocking: BlockedClients
    feed_readers: Container[int]
    script_takes_work: Callable[[list[bytes]], bool]
    deadline_ns: int = NEVER
    """When the phase ends, as of the last `tick`."""
    _limit_ns: int = NEVER
    _input_limit_ns: int = NEVER
    _mid_request: set[Connection] = field(default_factory=set)
    """The clients whose pipeline has arrived and run in part. They may finish until `_input_limit_ns`."""
    _owed: dict[Connection, int] = field(default_factory=dict)
    """The clients that may still get a job, each with the `answered_commands` at which that ends."""

    def __post_init__(self) -> None:
        self._refused = RefusedWork(self.clients, self.blocking, self._is_work_command)

    def begin(self, limit_ns: int) -> None:
        """Start the phase, which will last at most `limit_ns`."""
        now_ns = self.context.now_ns
        self._limit_ns = now_ns + limit_ns
        self._input_limit_ns = now_ns + max(DRAIN_TIMEOUT_NS, limit_ns - GRACE_NS)
        has_workers = now_ns < self._grace_end_ns()
        self._refused.reject_own_waiters()
        for connection in self.clients.connections.values():
            if not connection.address:
                continue
            if connection.input.partial_bytes or connection.input.unparsed:
                self._mid_request.add(connection)
            waiting = [*connection.held_commands, *connection.queue]
            last = [connection.last_command.encode()]
            is_busy = connection.outstanding or waiting
            if is_busy and (has_workers or self._takes_work(connection, [last, *waiting])):
                self._owed[connection] = connection.position + len(waiting)

    def admit(self, connection: Connection, commands: list[list[bytes]]) -> list[list[bytes]]:
        """Return what to queue for the newly parsed commands of a client."""
        if not connection.address:
            return commands
        if self.context.stopping:
            return self._admit_while_stopping(connection, commands)
        if self._takes_work(connection, commands) and not self._is_lone_wait(connection, commands):
            self.context.work_taken_ns = self.context.now_ns
        return commands

    def _admit_while_stopping(self, connection: Connection, commands: list[list[bytes]]) -> list[list[bytes]]:
        if self._is_lone_script(connection, commands):
            connection.begin_trial()
            return commands
        has_time = self.context.now_ns < self._input_limit_ns and not self.context.closes_clients
        may_finish = has_time and connection in self._mid_request
        takes_work = self._takes_work(connection, commands)
        if connection in self._refused.withheld or (takes_work and not may_finish):
            return self._refused.refuse(connection, commands)
        if not (connection.input.partial_bytes or connection.input.unparsed):
            self._mid_request.discard(connection)
        elif commands:
            self._mid_request.add(connection)
        if takes_work:
            self._owed[connection] = connection.position + len(connection.queue) + len(commands)
        self._refused.make_way(connection, commands)
        return commands

    def _is_lone_script(self, connection: Connection, commands: list[list[bytes]]) -> bool:
        """Return whether the input is one script, and the client has sent nothing else that is unanswered."""
        info = self.clients.command_index.find(commands[0][0]) if len(commands) == 1 else None
        has_more = connection.queue or connection.input.partial_bytes or connection.input.unparsed
        if info is None or has_more or connection.outstanding or connection.held_commands:
            return False
        is_part = connection.multi.commands is not None or connection in self._mid_request
        return info.runs_script and not is_part and connection not in self._refused.withheld

    def refuse_script(self, connection: Connection) -> None:
        """Refuse the script that has failed its trial and is back in the queue, with what has followed it."""
        if connection.queue:
            script, *later = connection.take_all()
            connection.put_back(self._refused.refuse_queued(connection, [_WorkScript(script), *later]))

    def tick(self) -> None:
        """Update `deadline_ns`."""
        owed = {each: count for each, count in self._owed.items() if self._may_get_work(each, count)}
        if any(each.answered_commands >= count for each, count in self._owed.items()):
            self.context.work_taken_ns = self.context.now_ns
        self._owed = owed
        self.deadline_ns = min(self._limit_ns, NEVER if owed else self._grace_end_ns())

    def _grace_end_ns(self) -> int:
        taken_ns = self.context.work_taken_ns
        return 0 if taken_ns is None else taken_ns + GRACE_NS

    def _may_get_work(self, connection: Connection, count: int) -> bool:
        if connection.closed or connection.answered_commands >= count:
            return False
        if waiter := self.blocking.waiters.get(connection.number):
            return waiter.in_flight or self._takes_work(connection, connection.queue)
        return connection.number not in self.feed_readers

    def _takes_work(self, connection: Connection, commands: Iterable[list[bytes]]) -> bool:
        """Return whether any of a client's next commands may give it a job."""
        for args in commands:
            if self._is_work_command(args):
                return True
            queued = connection.multi.commands
            is_exec = queued and (nested_command(args) or args)[0].upper() == b"EXEC"
            if is_exec and any(self._is_work_command(each) for _, each in queued or ()):
                return True
        return False

    def _is_work_command(self, args: list[bytes]) -> bool:
        if isinstance(args, _WorkScript):
            return True
        words = nested_command(args) or args
        return words[0].upper() in WORK_COMMANDS or (len(words) > 2 and self.script_takes_work(words))

    def _is_lone_wait(self, connection: Connection, commands: list[list[bytes]]) -> bool:
        """Return whether the input is one command for `BlockedClients`, which reports a job itself."""
        info = _WORK_INFOS.get(commands[0][0].upper())
        is_alone = len(commands) == 1 and connection.multi.commands is None and not connection.queue
        return is_alone and info is not None and info.may_block and info.blocks_with(commands[0])
