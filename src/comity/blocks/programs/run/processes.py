"""A simulated process of the user's program."""

import asyncio
import logging
import signal
from collections.abc import Callable, Generator
from contextvars import Context
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

from comity.blocks._arguments import duration_ns, in_seconds
from comity.blocks.programs.blocking.main_threads import block_on, call, join_threads
from comity.blocks.programs.core.callbacks import is_verdict
from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.process.lives import Life, Machine
from comity.blocks.programs.run.supervision import Calm, Supervisor
from comity.units import SECOND_NS

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)


class _Run(Protocol):
    """What a process needs of its `runs.Run`."""

    loop: NetworkLoop
    context: Context
    calm: Calm
    record: Callable[[str], None]
    record_exit: Callable[[str], None]
    is_ending: bool
    is_over: bool

    def new_life(self, machine: Machine, work: object = None) -> Life: ...


def _is_orderly_exit(life: Life, error: BaseException) -> bool:
    """Return whether the current task was cancelled. A cancellation can also leak from another task."""
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return isinstance(error, SystemExit) and (not error.code or life.was_struck)  # As 143 after SIGTERM.


class SimulatedProcess:
    """A function with its tasks, threads, connections and servers, which `SimulatedCluster.start` creates.

    Awaiting it returns the function's result, or None if `kill` has ended it. The wait outlasts `restart`
    and the kills of `inject_faults`.
    """

    def __init__(
        self,
        run: _Run,
        machine: Machine,
        work: Callable[[], Any],
        restarts: Callable[[], bool] = lambda: False,
    ) -> None:
        self._run, self._machine, self._work = run, machine, work
        self._restarts = restarts
        """Whether an exit is followed by a restart."""
        self._terminated: Life | None = None
        self._ended = asyncio.Event()
        self._result: Any = None
        self._cuts: set[object] = set()
        self._supervised: Life | None = None
        """A life that a fault has asked to stop, and will replace."""
        self._supervisor = Supervisor(run.calm)
        self._killed: Life | None = None
        self._life = self._begin()

    @property
    def name(self) -> str:
        """Its name, which is also its host name."""
        return self._machine.name

    @property
    def is_running(self) -> bool:
        """Whether it has neither returned nor been killed. It may be paused."""
        return not self._life.is_over

    def pause(self, seconds: float | timedelta) -> None:
        """Run none of its code for a time, while its clock runs and its connections stay open."""
        pause_ns, life = duration_ns("seconds", in_seconds(seconds)), self._life
        self._record(f"pause {self.name} for {pause_ns / SECOND_NS:g} s")
        self._run.calm.disturb(pause_ns)
        life.pause_until(max(life.paused_until_ns, life.loop.world.now_ns + pause_ns))

    def cut_off(self, seconds: float | timedelta | None = None) -> None:
        """Cut it off from the nodes and all other processes, for a time or until `reconnect`.

        Its connections stay open, and their bytes arrive afterwards.
        """
        cut = object()
        if seconds is None:
            self._record(f"cut off {self.name}")
        else:
            cut_ns = duration_ns("seconds", in_seconds(seconds))
            self._record(f"cut off {self.name} for {cut_ns / SECOND_NS:g} s")
            self._run.calm.disturb(cut_ns)
            self._run.loop.world.after(cut_ns, lambda: self._set_cuts(self._cuts - {cut}))
        self._set_cuts(self._cuts | {cut})

    def reconnect(self) -> None:
        """End `cut_off`."""
        self._record(f"reconnect {self.name}")
        self._set_cuts(set())

    def kill(self) -> None:
        """End it at once, without running its `finally` blocks. Its connections close."""
        self._record(f"kill {self.name}")
        self._killed = self._life
        self._life.end()
        self._ended.set()

    def cut_power(self) -> None:
        """Like `kill`, but its machine is silent until `restart`, and its connections stay half open.

        A peer learns of it only by a write, a keep-alive or a timeout.
        """
        self._record(f"cut the power of {self.name}")
        self._killed = self._life
        self._machine.lose_power()
        self._life.end()
        self._ended.set()

    def terminate(self) -> None:
        """Ask it to stop, by sending it SIGTERM. Await it to wait for its end.

        Its handler from `signal.signal` or `loop.add_signal_handler` runs, after a pause if it is paused.
        Without a handler, it ends as by `kill`.
        """
        self._record(f"terminate {self.name}")
        self._terminated = self._life
        if self._life.is_over and self._restarts():
            self._ended.set()  # It was waiting for its restart.
        self._life.signals.send(signal.SIGTERM)

    def restart(self) -> None:
        """Call its function again, with the same arguments. If it is running, it is killed first."""
        self._record(f"restart {self.name}")
        self._life.end()
        self._life = self._begin()

    def wait(self) -> Any:
        """Block until it ends, and return what awaiting it would. This is for a plain `def` test."""
        return block_on(self._run.loop, self)

    def __await__(self) -> Generator[Any, None, Any]:
        yield from self._ended.wait().__await__()
        return self._result

    def __repr__(self) -> str:
        return f"<SimulatedProcess {self.name}{'' if self.is_running else ', ended'}>"

    def _record(self, fault: str) -> None:
        if self._run.is_over:
            raise RuntimeError(f"process {self.name} has ended with its run_async")
        self._run.record(fault)

    def _is_disturbed(self) -> bool:
        """Return whether it is cut off, or a fault has ended it."""
        return bool(self._cuts) or self._life in (self._killed, self._supervised)

    def _set_cuts(self, cuts: set[object]) -> None:
        self._cuts, self._machine.cuts = cuts, len(cuts)
        self._run.loop.links.retry()

    def _kill_for(self, down_ns: int, *, cuts_power: bool = False) -> None:
        """Kill and later restart it, as its supervisor would."""
        life = self._killed = self._life
        self._machine.injected_ends += 1
        verb = "cut the power of" if cuts_power else "kill"
        self._record(f"{verb} {self.name}, and restart it after {down_ns / SECOND_NS:g} s")
        if cuts_power:
            self._machine.lose_power()
        life.end()
        life.loop.world.after(down_ns, self._replace, life)

    def _terminate_for(self, grace_ns: int) -> None:
        """Ask it to stop, and later restart it, as a deployment would. If it still runs, it is killed."""
        life = self._supervised = self._life
        self._machine.injected_ends += 1
        self._record(f"terminate {self.name}, and restart it after {grace_ns / SECOND_NS:g} s")
        life.signals.send(signal.SIGTERM)
        life.loop.world.after(grace_ns, self._replace, life)

    def _exit(self, life: Life, result: Any = None) -> None:
        life.end()
        if life is not self._life or life is self._supervised:
            return
        if self._restarts() and life is not self._terminated:
            delay_s = self._supervisor.schedule(partial(self._replace, life))
            self._run.record_exit(f"{self.name} has exited, so restart it within {delay_s} s")
        else:
            self._result = result
            self._ended.set()

    def _replace(self, life: Life) -> None:
        """Begin the next life, unless the test has ended or restarted the process meanwhile."""
        if self._life is life and not (self._ended.is_set() or self._run.is_ending):
            life.end()
            self._life = self._begin()

    def _is_excused(self, life: Life, error: BaseException) -> bool:
        """Return whether a fault may have caused the error, and a restart will follow."""
        is_bug = isinstance(error, ImportError | SyntaxError) or (
            is_verdict(error) and not isinstance(error, SystemExit)
        )
        if is_bug or life is self._terminated or not self._restarts():
            return False
        return _is_orderly_exit(life, error) or self._supervisor.excuse(error)

    def _die(self, life: Life, number: int) -> None:
        """End it by a signal's default action. Any but a request to stop is a crash."""
        if number not in _STOP_SIGNALS:
            name = getattr(number, "name", f"signal {number}")
            error = RuntimeError(f"{name} has ended the process {self.name}, which has no handler for it")
            if not (self._run.is_ending or life.was_struck or self._is_excused(life, error)):
                life.loop.fail(error)
        self._exit(life)

    def _interrupt(self, life: Life, error: BaseException) -> None:
        """End it after an exception of a signal handler, as `asyncio.run` would."""
        if isinstance(error, SystemExit) and _is_orderly_exit(life, error):
            for task in list(life.tasks)[:1]:  # The first is `_live`.
                task.cancel()
        else:
            error.add_note(f"raised by a signal handler of process {self.name} at {life.loop.time():.3f} s")
            life.loop.fail(error)

    def _begin(self) -> Life:
        self._run.loop.links.power_on(self._machine)
        self._ended.clear()
        self._result = None
        self._supervisor.note_start()
        life = self._run.new_life(self._machine, self._work)
        life.pause_until(life.loop.world.now_ns + life.lag_ns)
        context = self._run.context.run(life.new_context)
        life.loop.create_task(self._live(life), name=self.name, context=context)
        life.signals.on_fatal = partial(self._die, life)
        life.signals.on_error = partial(self._interrupt, life)
        return life

    async def _live(self, life: Life) -> None:
        result = None
        try:
            result = await call(self._run.loop, self._work)
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and self._run.is_ending:
                raise
            if self._is_excused(life, error):
                logging.getLogger(__name__).warning("process %s has exited", self.name, exc_info=error)
            elif not _is_orderly_exit(life, error):
                error.add_note(f"raised in process {self.name} at {life.loop.time():.3f} s")
                life.loop.fail(error)
                return
        if not (life.is_over or self._run.is_ending):
            try:
                await life.wind_down(lambda: join_threads(self._run.loop))
            except asyncio.CancelledError:  # Unless the run ends, a signal's handler has called `sys.exit`.
                if self._run.is_ending:
                    raise
            life.tasks = {task: None for task in life.tasks if task is not asyncio.current_task()}
            self._exit(life, result)
