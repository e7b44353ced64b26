"""Runs the sans-I/O node (`Host`) on an asyncio event loop.

Each loop callback passes an input event to the host. Before the loop sleeps, the host runs one turn: it
processes all input that has arrived as one batch, and returns the I/O to perform, which is started at once.
The end of the turn's WAL write is input to the next one, so a busy node runs one turn in each iteration.
The most frequent events are first offered to the host's `FastPath`, which needs no turn.

Input events and turns go through `HostLoop.enter`, `deliver`, `step` and `flush`. Any exception there
is treated as a broken invariant and stops the node, rather than risk a wrong reply. Queries such as those for
status and metrics call the host directly.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from time import time_ns

from comity.node.host import Host
from comity.node.runtime.turn import Turn
from comity.replica import NEVER
from comity.server.threads import Worker
from comity.system.elapsed import elapsed_ns


class HostLoop(ABC):
    """Schedules the timers and turns of one sans-I/O node (`Host`). A turn processes all input that has
    arrived, and yields the I/O that a subclass, the I/O driver, then performs.
    """

    def __init__(self, host: Host, log_event: Callable[..., None]) -> None:
        self.host = host
        self._context = host.context
        self.log_event = log_event
        self.loop = asyncio.get_running_loop()
        self.fatal: str | None = None
        """The reason for a fatal error; None while the node is healthy."""
        self._halted = False
        """Whether the node has failed or is closed. It then gets no more events, timers or turns."""
        self.ended = asyncio.Event()
        """Set once the node has stopped or failed."""
        self.deliver_collected: Callable[[], None] | None = None
        """A function that passes the collected client input to the node before the event loop's iteration
        ends. It is None if there is no such input, or if only input postponed by `ClientPort` remains.
        """
        self._engine_worker = Worker(self.loop, "comity-engine")
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = NEVER
        """The time for which `_timer` is set, or `NEVER` if it is not."""
        self.turn_scheduled = self._is_end_scheduled = False
        self.held: Callable[[bool], None] | None = None
        """The function that was passed to `hold`, until it is called."""
        self._immediate_wakeup: asyncio.Handle | None = None

    @abstractmethod
    def execute_turn(self, turn: Turn) -> None:
        """Perform the network and disk I/O that the node produced in one event-loop iteration."""

    def step[*Args](self, handler: Callable[[*Args], None], *args: *Args) -> bool:
        """Pass an input event to `handler`, an entry point of `FastPath`.

        Return True if the node needs a turn, which the caller must start with `flush` or `flush_soon`.
        """
        if self._halted:
            return False
        host = self.host
        host.set_time(elapsed_ns(), time_ns() // 1_000_000, True)
        try:
            handler(*args)
            if self._context.on_fast_path:
                if host.deadline_ns != self._timer_ns:
                    self._move_timer(host.deadline_ns)
            elif self.turn_scheduled or host.has_work():
                return not self.turn_scheduled
            elif host.deadline_ns < self._timer_ns:
                self.set_timer(host.deadline_ns)
        except Exception as error:  # noqa: BLE001  # After any exception, the node's state is unknown.
            self._fail_after(error)
        return False

    def flush_soon(self) -> None:
        """Schedule a turn for the input that has arrived by the end of this iteration of the event loop."""
        self.turn_scheduled = True
        self.end_iteration_soon()

    def end_iteration_soon(self) -> None:
        """Have the event loop call `_end_iteration` once, after it has read the sockets that are ready."""
        if not self._is_end_scheduled:
            self._is_end_scheduled = True
            self.loop.call_soon(self._end_iteration)

    def hold(self, deliver: Callable[[bool], None]) -> None:
        """Keep one event until it is known whether this iteration of the event loop has other input. Then
        call `deliver`, with True if it has none.
        """
        self.held = deliver
        self.end_iteration_soon()

    def release_held(self, is_last: bool = False) -> None:
        """Deliver the held event, if there is one. `is_last` means that no input follows it."""
        if (deliver := self.held) is not None:
            self.held = None
            deliver(is_last and not self.turn_scheduled and self.deliver_collected is None)

    def _end_iteration(self) -> None:
        """Pass on the input that has waited, and run a turn if one is needed."""
        try:
            if self.held is not None:
                self.release_held(is_last=True)
            if self.deliver_collected is not None:
                self.deliver_collected()
        finally:
            self._is_end_scheduled = False
        if self.turn_scheduled:
            self.flush()

    def enter[*Args, Result](self, handler: Callable[[*Args], Result], *args: *Args) -> Result | None:
        """Call `handler`, a function that touches the node's state, after updating the node's clock.

        Return its result, or None if the node has failed. An exception from `handler` stops the node.
        """
        if self._halted:
            return None
        self.host.set_time(elapsed_ns(), time_ns() // 1_000_000)
        try:
            return handler(*args)
        except Exception as error:  # noqa: BLE001  # After any exception, the node's state is unknown.
            self._fail_after(error)
            return None

    def supervise(self, name: str, work: Coroutine[object, None, None]) -> asyncio.Task[None]:
        """Start a task that should run until it is cancelled. If it raises, the verdict says so."""

        def on_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()):
                self.log_event("background task failed", reason=name, exc_info=error)

        task = self.loop.create_task(work)
        task.add_done_callback(on_done)
        return task

    def deliver[*Args, Result](self, handler: Callable[[*Args], Result], *args: *Args) -> Result | None:
        """Pass an input event to the node: call `handler` as `enter` does, and then schedule the node to
        process the resulting work, or update its timer.
        """
        if self._halted:
            return None
        host = self.host
        host.set_time(elapsed_ns(), time_ns() // 1_000_000)
        try:
            answer = handler(*args)
            if self.turn_scheduled:
                return answer
            if host.has_work():
                self.flush_soon()
            else:
                self.set_timer(host.deadline_ns)
        except Exception as error:  # noqa: BLE001  # After any exception, the node's state is unknown.
            self._fail_after(error)
            return None
        return answer

    def flush(self, timers_fired: bool = False) -> None:
        """Let the node process all input that has arrived, and perform the I/O that it produces.

        Timers that are due fire first, unless `timers_fired` says that the caller has just fired them.
        """
        self.turn_scheduled = False
        if self._halted:
            return
        host, now_ns = self.host, elapsed_ns()
        host.set_time(now_ns, time_ns() // 1_000_000)
        try:
            if host.deadline_ns <= now_ns and not timers_fired:
                # Under continuous writes, each completion postpones `_on_immediate`, so timers fire here too.
                host.on_timer()
            self.execute_turn(host.turn())
        except Exception as error:  # noqa: BLE001  # After half a turn, the node would wait for a write forever.
            self._fail_after(error)

    def _fail_after(self, error: Exception) -> None:
        self.fail(f"{type(error).__name__}: {error}", error)

    def set_timer(self, deadline_ns: int) -> None:
        """Wake the host no later than the deadline.

        A timer that is set for an earlier time is kept, which is cheaper than re-arming it after every turn.
        """
        if self._timer is not None and self._timer_ns <= deadline_ns > self.host.context.now_ns:
            return
        self._move_timer(deadline_ns)

    def _move_timer(self, deadline_ns: int) -> None:
        """Wake the host at the deadline, and not before."""
        now_ns = elapsed_ns()
        if deadline_ns <= now_ns:
            # Reschedule each time, so that this turn's socket writes leave before the next turn starts.
            if self._immediate_wakeup is not None:
                self._immediate_wakeup.cancel()
            self._immediate_wakeup = self.loop.call_soon(self._on_immediate)
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_ns = deadline_ns
        # Round up to the loop's millisecond resolution, to avoid spinning during the last millisecond.
        delay_s = min((deadline_ns - now_ns) // 1_000_000 + 1, 3_600_000) / 1000
        self._timer = self.loop.call_later(delay_s, self._on_timer)

    def _on_immediate(self) -> None:
        self._immediate_wakeup = None
        self._wake()

    def _on_timer(self) -> None:
        self._timer, self._timer_ns = None, NEVER
        self._wake()

    def _wake(self) -> None:
        if self.held is not None:
            self.release_held()  # It may be the message for which a timer waits.
        if self._halted:
            return
        host = self.host
        host.set_time(elapsed_ns(), time_ns() // 1_000_000, True)
        try:
            if self._context.on_fast_path:
                host.fast_path.on_timer()
            has_work = host.on_timer()
        except Exception as error:  # noqa: BLE001  # After any exception, the node's state is unknown.
            self._fail_after(error)
            return
        if not has_work:
            self.set_timer(host.deadline_ns)
        elif self.turn_scheduled or self.deliver_collected is not None:
            self.flush_soon()
        else:
            self.flush(timers_fired=True)

    def run_in_thread(self, work: Callable[[], object], done: Callable[[BaseException | None], None]) -> None:
        """Run blocking disk work on a thread, then call `done` on the loop with its exception or None."""
        self._engine_worker.submit(work, done)

    def fail(self, reason: str, error: BaseException | None = None) -> None:
        """Stop the node after a fatal error. It produces no further output."""
        if self.fatal is None:
            self.fatal, self._halted = reason, True
            self._context.note_corruption(error)
            self.log_event("node failed", reason=reason, exc_info=error)
            self.ended.set()
