"""Turns a run that would never end into a violation.

Deadlines in virtual time do not suffice, because a loop may take little or no virtual time. The event loop
therefore counts its events. Only a handler that never returns has to be found by its CPU time.
"""

import signal
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType

from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.event_loop import STEP_LIMIT, EventLoop
from comity.simulator.settings import Case

EVENTS_PER_INSTANT = 10_000
EVENTS_PER_RUN = 500_000
"""The limits of the smallest case."""
EVENTS_PER_OPERATION = 20
EVENTS_PER_MS = 5
"""What a case's operations and duration add. In the limit of a run, they count for each pair of nodes."""
MAX_EVENT_CPU_S = 30.0


class _Stuck(BaseException):
    """Interrupts a handler. A node would turn an `Exception` into an error reply."""


@contextmanager
def step_limit(world: EventLoop, case: Case) -> Iterator[None]:
    """Raise `ViolationFound` from the block if it runs far more events than `case` needs, or one forever."""
    for_operations = EVENTS_PER_OPERATION * len(case.operations)
    world.max_events_per_instant = EVENTS_PER_INSTANT + for_operations
    world.max_events = EVENTS_PER_RUN + case.nodes**2 * (for_operations + EVENTS_PER_MS * case.duration_ms)
    last_count = world.event_count

    def check_progress(_: int, frame: FrameType | None) -> None:
        nonlocal last_count
        if world.event_count == last_count:
            raise _Stuck("".join(traceback.format_stack(frame, limit=6)))
        last_count = world.event_count

    try:
        with ExitStack() as undo:
            with suppress(ValueError):  # Only the main thread can handle signals.
                undo.callback(
                    signal.signal, signal.SIGVTALRM, signal.signal(signal.SIGVTALRM, check_progress)
                )
                earlier = signal.setitimer(signal.ITIMER_VIRTUAL, MAX_EVENT_CPU_S, MAX_EVENT_CPU_S)
                undo.callback(signal.setitimer, signal.ITIMER_VIRTUAL, *earlier)
            yield
    except _Stuck as stack:
        detail = f"one event has taken more than {MAX_EVENT_CPU_S:g} s of CPU time:\n{stack}"
        raise ViolationFound(STEP_LIMIT, detail) from None
