"""Keeps the deadline of a request that has spent part of it before it reached its group.

A group counts from the time at which it got a request, and relies on its queue being in that order. So a
command that was parked or rerouted would leave its client without an answer for up to two deadlines.
"""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from comity.node.clients.request import ClientRequest
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import SHORT_WAIT_NS
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

LAST_ATTEMPT_NS = 150 * MILLISECOND_NS
"""The least time that a group gets, because giving up usually leaves the outcome of a write unknown."""


@runtime_checkable
class Group(Protocol):
    """An executor that has a queue of its own."""

    def give_up(self, request: ClientRequest) -> None:
        """Time out a request now."""


class LateRequests:
    """The unanswered requests whose deadline ends noticeably before their group would time them out."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._requests: dict[ClientRequest, Callable[[], None] | None] = {}
        self._timer = context.timers.register(TimerId.LATE_REQUESTS, self._check)

    def add(self, request: ClientRequest, give_up: Callable[[], None] | None = None) -> None:
        """Watch the first unanswered request of a sender. `give_up` takes the place of its group's method."""
        if request.spent_ns >= SHORT_WAIT_NS:
            self._requests[request] = give_up
            self._timer.advance(self._context.now_ns + SHORT_WAIT_NS)

    def _check(self) -> None:
        context, now_ns = self._context, self._context.now_ns
        requests, self._requests = self._requests, {}
        self._timer.set(NEVER)
        late_ns = context.deadlines.late_ns()
        for request, give_up in requests.items():
            is_slow = context.deadlines.started_ns(request.arrived_ns) > request.arrived_ns
            if request.done or not request.connection.outstanding or is_slow:
                continue
            if request.began_ns > late_ns or now_ns - request.arrived_ns < LAST_ATTEMPT_NS:
                self.add(request, give_up)
            elif request.awaits_outcome(context):
                continue
            elif give_up is not None:
                give_up()
            elif isinstance(request.executor, Group):
                request.executor.give_up(request)
