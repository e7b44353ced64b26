"""What becomes of the requests for work that a stopping node does not run.

Normally such a request is withheld: it gets no reply, and `ClientDrain` later closes its connection. An error
would reach the application, a null reply would be false, and after an early close the client would only come
back. Commands that arrive together are withheld together, because a client resends a partly answered
pipeline.

It is rejected with `STOPPING` instead where silence costs more:

- comity's own client retries that error at another node, but a close leaves the outcome unknown.
- A write that arrives later on the same connection may record a job, and cannot overtake the request. This
  does not apply to a script, which may itself be a record, or to a library that resends both after a close.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from comity.formats.skipped_requests import SkippedRequest
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.clients.own_traffic import note_own_client, note_request_id
from comity.node.dispatch.blocking.clients import BlockedClients
from comity.node.runtime.errors import STOPPING
from comity.store.command_table import nested_command
from comity.store.work_commands import WORK_LABELS

MAX_WITHHELD_BYTES = 16 << 10
"""A connection that has sent more than this behind a request for work stays silent."""
_RESENDING_LIBRARIES = (b"ioredis", b"iovalkey", b"Lettuce")


class _Step(NamedTuple):
    """What a command does at its place in a client's input."""

    args: list[bytes]
    info: CommandInfo | None = None
    """None if the command is unknown, or is only queued for an EXEC."""
    takes_work: bool = False

    @property
    def may_record(self) -> bool:
        return self.info is not None and self.info.may_change_data and not self.takes_work


@dataclass(eq=False)
class RefusedWork:
    """Withholds or rejects requests for work."""

    clients: ClientManager
    blocking: BlockedClients
    takes_work: Callable[[list[bytes]], bool]
    withheld: dict[Connection, list[list[bytes]] | None] = field(default_factory=dict)
    """The input of each silent connection, or None if it was too large to keep."""

    def refuse(self, connection: Connection, commands: list[list[bytes]]) -> list[list[bytes]]:
        """Return what to queue for input that has a request for work, or follows a withheld one."""
        earlier = self.withheld.get(connection, [])
        if earlier is None or not commands:
            return []
        for args in commands:
            note_own_client(connection, args)
            note_request_id(connection, args)
        waiting = earlier + commands
        steps = self._steps(connection, waiting)
        if connection.asks_for_errors or (earlier and self._gives_way(connection, steps, len(earlier))):
            self.withheld.pop(connection, None)
            self._reject_waiter(connection)
            return [*_with_rejections(steps, keeps_order=connection.asks_for_errors)]
        size = sum(len(args) + sum(map(len, args)) for args in waiting)
        self.withheld[connection] = waiting if size <= MAX_WITHHELD_BYTES else None
        return []

    def refuse_queued(self, connection: Connection, commands: list[list[bytes]]) -> list[list[bytes]]:
        """Like `refuse`, for commands that were taken from the queue, and so precede any withheld input."""
        if (later := self.withheld.get(connection, [])) is None:
            return []
        self.withheld.pop(connection, None)
        return self.refuse(connection, commands + later)

    def make_way(self, connection: Connection, commands: list[list[bytes]]) -> None:
        """Reject a pop that blocked before the stop, if it would hold up a record among new commands."""
        if connection.number in self.blocking.waiters and self._gives_way(
            connection, self._steps(connection, commands), 0
        ):
            self._reject_waiter(connection)

    def reject_own_waiters(self) -> None:
        """Send comity's own clients to wait for their jobs at another node."""
        for waiter in list(self.blocking.waiters.values()):
            connection = waiter.request.connection
            if connection.asks_for_errors and connection.address:
                self._reject_waiter(connection)

    def _reject_waiter(self, connection: Connection) -> None:
        waiter = self.blocking.waiters.get(connection.number)
        if waiter and waiter.request.info.name in WORK_LABELS:
            self.blocking.unblock(connection.number, STOPPING)

    def _gives_way(self, connection: Connection, steps: list[_Step], first_new: int) -> bool:
        return (
            any(step.may_record for step in steps[first_new:])
            and not any(step.takes_work and step.info and step.info.runs_script for step in steps)
            and not connection.options.library.get(b"LIB-NAME", b"").startswith(_RESENDING_LIBRARIES)
            and not self.clients.outage.hides(connection, STOPPING)
        )

    def _steps(self, connection: Connection, commands: list[list[bytes]]) -> list[_Step]:
        """Describe the commands that will follow a connection's queue."""
        queued = connection.multi.commands
        before = [] if queued is None else [[b"MULTI"], *(args for _, args in queued)]
        before += connection.queue
        return [*islice(self._describe(before + commands), len(before), None)]

    def _describe(self, commands: list[list[bytes]]) -> Iterator[_Step]:
        is_in_multi = has_work = False
        for args in commands:
            name = (nested_command(args) or args)[0].upper()
            has_work = (is_in_multi and has_work) or self.takes_work(args)
            if name in (b"DISCARD", b"RESET"):
                is_in_multi = has_work = False
            is_in_multi = name == b"MULTI" or (is_in_multi and name != b"EXEC")
            yield _Step(args) if is_in_multi else _Step(args, self.clients.command_index.find(name), has_work)


def _with_rejections(steps: list[_Step], keeps_order: bool) -> Iterator[list[bytes]]:
    """Replace the requests for work, and with `keeps_order` the later writes too, by their rejections."""
    is_behind = False
    for step in steps:
        if step.takes_work or (is_behind and step.may_record):
            is_behind = keeps_order
            yield SkippedRequest(STOPPING, (nested_command(step.args) or step.args)[0].upper())
        else:
            yield step.args
