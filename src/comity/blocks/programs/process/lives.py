"""One life of a simulated process, from its start to its end, and what belongs to it."""

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from comity.blocks.programs.core.callbacks import Callback, LoopState
from comity.blocks.programs.core.hooks import withdraw
from comity.blocks.programs.core.preemption import Allowance, Trap
from comity.blocks.programs.imports.modules import Table
from comity.blocks.programs.process.signals import Signals

MAIN = "main"
"""The name of the test's own process."""
LIFE: ContextVar[Life] = ContextVar("comity_life")
"""Tasks and callbacks inherit their context, and so belong to the process that has created them."""
RUNNER_TASKS: ContextVar[dict[asyncio.Task[Any], None]] = ContextVar("comity_runner_tasks")
"""The tasks that a thread's `asyncio.run` cancels at its end."""
THREAD_LOOP: ContextVar[Any] = ContextVar("comity_thread_loop")
"""The `thread_loops.ThreadLoop` that a task or callback belongs to."""


@dataclass(eq=False)
class Machine:
    """A place in the network. It outlasts the restarts of its process."""

    name: str
    cuts: int = 0
    """How many faults cut it off."""
    is_off: bool = False
    power_losses: int = 0
    injected_ends: int = 0
    """How often `inject_faults` has killed or terminated its process."""

    def lose_power(self) -> None:
        """Go off, and forget all connections without telling their peers."""
        self.is_off = True
        self.power_losses += 1


class Life:
    """Holds the tasks, connections and servers of a process."""

    def __init__(self, loop: LoopState, machine: Machine, lag_ns: int) -> None:
        self.loop, self.machine = loop, machine
        self.lag_ns = lag_ns
        """How late its timers fire. That orders processes by the seed, and keeps the order within each."""
        self.table: Table | None = None
        """Its own modules, unless it shares those of the test."""
        self.function = ""
        """Identifies its callable, if it shares the modules of the test."""
        self._earlier_ends = machine.injected_ends
        self.is_over = False
        self.was_cut_short = False
        """Whether it has ended in the middle of a task."""
        self.traps: list[Trap] = []
        self.allowance = Allowance()
        self.has_just_committed = False
        """Whether it has committed to SQLite since its last send."""
        self.paused_until_ns = 0
        self.held: list[Callback] = []
        """The callbacks that have come due during a pause."""
        self.is_blocked = False
        """Whether one of its coroutines is in a blocking call."""
        self.program: object = None
        """The same object for processes that are likely to run the same code."""
        self.uses_sqlite_in_tasks = False
        self.has_blocked = False
        """Whether one of its coroutines has ever made a call that had to wait."""
        self.idle_loops: dict[object, list[Callback]] = {}
        """The loops of its threads that do not run, with the callbacks that have come due."""
        self.endings: dict[object, Callable[[], None]] = {}
        """What `end` calls, such as the kill of each thread."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.generators: WeakKeyDictionary[AsyncGenerator[Any, Any], None] = WeakKeyDictionary()
        self.resources: dict[object, Callable[[], None]] = {}
        """What is open, and how to close it."""
        self.signals = Signals(loop, self.new_context)
        self.exception_handler: Any = None
        self.task_factory: Any = None

    @property
    def is_test(self) -> bool:
        """Whether it is the test itself."""
        return self.machine.name == MAIN

    @property
    def is_paused(self) -> bool:
        """Whether its callbacks have to wait."""
        return self.loop.world.now_ns < self.paused_until_ns

    @property
    def was_struck(self) -> bool:
        """Whether `inject_faults` has ended it, or has asked it to end."""
        return self.machine.injected_ends > self._earlier_ends

    def new_context(self) -> Context:
        """Return a copy of the current context that belongs to this life."""
        context = copy_context()
        context.run(LIFE.set, self)
        return context

    def pause_until(self, time_ns: int) -> None:
        """Run nothing before `time_ns`. A time that has come ends a pause."""
        self.paused_until_ns = time_ns
        if self.is_paused:
            self.loop.world.at(time_ns, self._resume)
        else:
            self._resume()

    def set_trap(self, source: random.Random, strike: Callable[[str], None], latest_ns: int) -> None:
        """Call `strike` once: before one of its next sends or SQLite calls, or else at `latest_ns`.

        It gets the place, such as "before a send", or else "". It may kill, pause or signal the process,
        and is not called after the life has ended.
        """
        self.traps.append(trap := Trap(source, strike))
        self.loop.world.at(latest_ns, self.spring, trap, "")

    def spring(self, trap: Trap, place: str) -> None:
        """Let a trap strike, unless it has already."""
        if trap in self.traps:
            self.traps.remove(trap)
            trap.strike(place)

    def _resume(self) -> None:
        if not self.is_paused:
            self.loop.ready.extendleft(reversed(self.held))
            self.held.clear()

    async def wind_down(self, join_threads: Callable[[], Awaitable[None]] | None = None) -> None:
        """Cancel the other tasks and wait for them, as `asyncio.run` does, and then close what is open."""
        while self.idle_loops:
            self.loop.ready.extend(self.idle_loops.popitem()[1])
        while others := [task for task in self.tasks if task is not asyncio.current_task()]:
            for task in others:
                if not task.done():  # Cancelling would keep its error from being logged.
                    task.cancel()
            await asyncio.wait(others)
        await asyncio.gather(*(each.aclose() for each in list(self.generators)), return_exceptions=True)
        if join_threads is not None:
            await join_threads()
        self._close_resources()
        await asyncio.sleep(0)  # The protocols learn of it.

    def end(self) -> None:
        """Run nothing of it again, and close what is open."""
        if self.is_over:
            return
        self.is_over, self.was_cut_short = True, not all(task.done() for task in self.tasks)
        self.loop.remains += [task for task in self.tasks if not task.done()]
        self.loop.remains += [each for each in self.generators if getattr(each, "ag_frame", None)]
        self.held.clear()
        self.traps.clear()
        self.idle_loops.clear()
        for task in self.tasks:
            withdraw(task, self)
        self.tasks = {}
        while self.endings:
            self.endings.pop(next(iter(self.endings)))()
        self.signals.end()
        self._close_resources()

    def _close_resources(self) -> None:
        while self.resources:
            self.resources.pop(next(iter(self.resources)))()


def current_life() -> Life | None:
    """Return the life whose code is running, or None outside a simulated program."""
    life = LIFE.get(None)
    return life if life is not None and life.loop.is_running() else None


def refuse_in_forked_child() -> None:
    """Fail the run if a child uses its copy of the cluster, which the real one would not notice."""
    if (life := current_life()) is not None and life.loop.is_forked:
        what, advice = "a SimulatedCluster in a forked child", "connect by URL, and strike from the test"
        life.loop.fail(error := RuntimeError(f"{what} cannot be simulated; {advice}"))
        raise error
