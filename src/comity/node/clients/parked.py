"""Clients whose next command waits for migrating or locked keys, or for the ACL lease."""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.clients.connection import Connection
from comity.node.clients.late_requests import LateRequests
from comity.node.clients.request import ClientRequest
from comity.node.clients.waits import PARKED, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import SHORT_WAIT_NS
from comity.node.runtime.errors import PARK_TIMEOUT
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RETRY_NS = 10 * MILLISECOND_NS
"""The retry interval, in case no event releases the client earlier."""
MAX_GAP_NS = 10 * RETRY_NS
"""The longest time between two attempts of the same command. A client that is parked again after a longer
time is assumed to have a new command, which gets a new deadline.
"""
STARVING_NS = range(100 * MILLISECOND_NS, 1000 * MILLISECOND_NS)
"""The waits that a steady succession of locks may explain, so that pipelines are asked to take none."""


@dataclass(eq=False)
class ParkedClients:
    """The connections whose next command waits for migrating or locked keys. They retry after `RETRY_NS`, or
    earlier if `retry_all` is called, until the request deadline passes.
    """

    context: NodeContext
    waits: Waits
    refuse: Callable[[Connection, list[bytes], bytes], None]
    """Sends an error in reply to a command that has waited too long."""
    _waiting: dict[int, tuple[Connection, int, int, int]] = field(default_factory=dict)
    """By connection number: the connection, when it was first parked, when it was last parked, and how many
    of its commands had been answered by then.
    """
    is_starving: bool = False
    """Whether a command has had a wait in `STARVING_NS` since `on_relieved`."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.PARKED_CLIENTS, self.retry_all)
        self.late = LateRequests(self.context)

    def park(self, connection: Connection) -> None:
        """Suspend a connection until the next retry, or reject the command at the head of its queue if it has
        waited too long.
        """
        now_ns = self.context.now_ns
        _, since_ns, last_ns, answered = self._waiting.get(connection.number, (connection, now_ns, now_ns, 0))
        if now_ns - last_ns > MAX_GAP_NS or answered != connection.answered_commands:
            since_ns = now_ns  # The earlier wait was for another command.
        if since_ns <= self.context.deadlines.late_ns():
            del self._waiting[connection.number]
            self.waits.end(connection, PARKED)
            args = connection.take()
            connection.multi.on_timed_out(args)
            self.refuse(connection, args, PARK_TIMEOUT)
            self.waits.wake(connection)
            return
        if now_ns - since_ns in STARVING_NS:
            self.is_starving = True
            self.context.timers.invalidate(TimerId.TRANSACTIONS)
        self.waits.begin(connection, PARKED)
        self._waiting[connection.number] = (connection, since_ns, now_ns, connection.answered_commands)
        self.timer.advance(now_ns + RETRY_NS)

    def on_relieved(self) -> None:
        """Record that the coordinator has dealt with `is_starving`."""
        self.is_starving = False

    def keep_deadline(self, request: ClientRequest, heir: Connection | None = None) -> None:
        """Pass what is left of a request's deadline on to the next attempt of its first command, which must
        follow at once. That attempt is made by `heir`, or else by the same connection.
        """
        connection, now_ns = heir or request.connection, self.context.now_ns
        if request.spent_ns or now_ns - request.arrived_ns >= SHORT_WAIT_NS:
            started_ns = self.context.deadlines.started_ns(request.arrived_ns)
            since_ns = started_ns if started_ns > request.arrived_ns else request.began_ns
            self._waiting[connection.number] = (connection, since_ns, now_ns, connection.answered_commands)
            self.timer.advance(now_ns + 2 * MAX_GAP_NS)

    def parked_since_ns(self, connection: Connection) -> int:
        """Return when the connection's current command was first parked, or 0 if it never was."""
        _, since_ns, _, commands = self._waiting.get(connection.number, (connection, 0, 0, 0))
        return since_ns if commands == connection.answered_commands else 0

    def add_wait(self, request: ClientRequest) -> None:
        """Count the time that a new request's first command has waited toward its latency and deadline."""
        if self._waiting and (since_ns := self.parked_since_ns(request.connection)):
            request.earlier_ns = request.arrived_ns - since_ns
            _, _, last_ns, _ = self._waiting[request.sender]
            if request.arrived_ns - last_ns <= MAX_GAP_NS and not request.follows_others:
                request.spent_ns = request.arrived_ns - self.context.deadlines.started_ns(since_ns)
                self.late.add(request)

    def retry_all(self) -> None:
        """Let all parked connections retry."""
        self.timer.set(NEVER)
        for number, (connection, _, last_ns, _) in list(self._waiting.items()):
            parked = connection.waits & PARKED
            self.waits.end(connection, PARKED)
            if connection.closed or (not parked and self.context.now_ns - last_ns > MAX_GAP_NS):
                del self._waiting[number]
