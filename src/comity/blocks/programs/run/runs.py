"""One call of `run_async`, from replacing the clocks to cancelling the last task."""

import asyncio
import gc
import platform
import random
import re
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import Any

from comity.blocks.programs.blocking.thread_calls import replace_threads
from comity.blocks.programs.children.families import Family
from comity.blocks.programs.core.frames import is_own_file
from comity.blocks.programs.core.garbage import Collector, bury, collected_on_request
from comity.blocks.programs.core.hook_checks import check_hooks
from comity.blocks.programs.core.hooks import IMPORT_FUNCTION
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.entries import Entry
from comity.blocks.programs.net.hosts import OWN_NAMES
from comity.blocks.programs.net.network import NetworkLoop
from comity.blocks.programs.process.lives import MAIN, Life, Machine
from comity.blocks.programs.process.shared_state import SharedState, function_of
from comity.blocks.programs.process.verdicts import watch_futures
from comity.blocks.programs.run.misses import Exposure, Tally
from comity.blocks.programs.run.processes import SimulatedProcess
from comity.blocks.programs.run.supervision import Calm
from comity.blocks.programs.stdlib.clocks import replace_clocks, stored_clocks
from comity.blocks.programs.stdlib.own_client import adapt_own_client
from comity.blocks.programs.stdlib.randomness import replace_randomness
from comity.blocks.programs.stdlib.refusals import refuse_escapes
from comity.blocks.programs.stdlib.signal_calls import replace_signals
from comity.blocks.programs.threads.kept_threads import KEPT_THREADS
from comity.simulator.runtime.cluster import Cluster
from comity.units import MICROSECOND_NS, SECOND_NS

MAX_LAG_NS = 200 * MICROSECOND_NS
CLEANUP_NS = 60 * SECOND_NS
"""How long cancelled tasks may take to end. Then they are killed."""
LAST_COLLECTIONS = 4
"""Finalizers can schedule callbacks, and release more objects."""
MAX_TASKS_SHOWN = 30
_ASYNCIO_FOLDER = Path(asyncio.__file__).parent
_one_at_a_time = threading.Lock()
"""The state of `random` and of the garbage collector belongs to the whole interpreter."""


class Run:
    """The processes of one program. `record` takes the description of a fault, `record_exit` of an exit."""

    def __init__(
        self,
        loop: NetworkLoop,
        cluster: Cluster,
        seed: str,
        record: Callable[[str], None],
        record_exit: Callable[[str], None],
    ) -> None:
        self.loop, self.record, self.record_exit = loop, record, record_exit
        self.calm = Calm(cluster, lambda: any(each._is_disturbed() for each in self.processes.values()))  # noqa: SLF001
        self.random = random.Random(f"{seed} faults")
        self._entropy, self._lags = random.Random(f"{seed} entropy"), random.Random(f"{seed} lags")
        self._delays = random.Random(f"{seed} threads")
        self._collections = random.Random(f"{seed} collections")
        self.context = copy_context()
        """The context variables with which each process starts."""
        self.processes: dict[str, SimulatedProcess] = {}
        self._lives: list[Life] = []
        self.is_ending = self.is_over = False
        self.deadline_ns = 0
        self.tally, self.exposure = Tally(), Exposure(loop.links.traffic)
        self.spare_until_ns = 0
        """The run's timeout, until a long fault has used some of the time before it."""

    @contextmanager
    def recording_at(self, place: str) -> Iterator[None]:
        """Add a place such as "before a send", if there is one, to the faults of a block."""
        record = self.record
        self.record = lambda fault: record(f"{fault} ({place})" if place else fault)
        try:
            yield
        finally:
            self.record = record

    def new_life(self, machine: Machine, work: object = None) -> Life:
        """Return a life that ends with this run at the latest."""
        life = Life(self.loop, machine, self._lags.randrange(1, MAX_LAG_NS))
        life.program = work.func if isinstance(work, partial) else type(work)
        tables = self.loop.tables
        if isinstance(work, Entry):
            life.table = tables.new(work.launch)
        elif work is not None:
            life.function = function_of(work)
            KEPT_THREADS.note_life(life.function)
            caller = tables.switch(tables.host)
            self.loop.shared_state.add(life, work)
            tables.switch(caller)
        self._lives = [*(each for each in self._lives if not each.is_over), life]
        return life

    def start(
        self, work: Callable[[], Any], name: str | None, stem: str, restarts: Callable[[], bool]
    ) -> SimulatedProcess:
        """Start a process. Without a name, it is called `stem` and a number."""
        machines = self.loop.machines
        if name is None:
            stem = re.sub(r"[^a-z0-9_]", "", stem.lower()) or "process"
            name = next(each for n in range(len(machines)) if (each := f"{stem}-{n + 1}") not in machines)
        if not isinstance(name, str):
            raise TypeError(f"name must be a string, not {name!r}")
        if name in machines or name in OWN_NAMES:
            raise ValueError(f"the name {name!r} is taken or reserved; to run a process again, restart it")
        machines[name] = Machine(name)
        process = self.processes[name] = SimulatedProcess(self, machines[name], work, restarts)
        return process

    def complete[T](self, program: Coroutine[Any, Any, T], timeout_ns: int) -> T:
        """Run the program, and return its result or raise the first failure."""
        if not _one_at_a_time.acquire(blocking=False):
            program.close()
            raise RuntimeError("another thread is in run_async, and only one can be at a time")
        loop = self.loop
        try:
            check_hooks(program)
            platform.platform()  # Its first call starts a subprocess. Celery's banner calls it.
            loop.machines[MAIN] = Machine(MAIN)
            loop.links.traffic.last_active_ns.clear()
            loop.links.clients.clear()
            self.spare_until_ns = loop.world.now_ns + timeout_ns
            main = self.new_life(loop.machines[MAIN])
            loop.collector = Collector(loop.world, self._collections)
            stored = stored_clocks()
            with collected_on_request(), Substitutes() as substitutes, loop.serving(main):
                adapt_own_client(substitutes, loop)
                replace_clocks(substitutes, loop, stored)
                family = Family(loop, substitutes, self._entropy, lambda: self.is_ending)
                replace_signals(substitutes, loop, family)
                watch_futures(substitutes, loop)
                substitutes.replace(asyncio, "all_tasks", loop.own_tasks)
                replace_randomness(substitutes, self._entropy)
                loop.tables.install(substitutes)
                substitutes.replace(
                    *IMPORT_FUNCTION, partial(loop.tables.load, partial(self._load, substitutes))
                )
                refuse_escapes(substitutes, loop)
                loop.replace_network(substitutes)
                substitutes.enter_context(loop.threads.serving(substitutes, self._delays))
                replace_threads(substitutes, loop)
                family.install()
                task = self._drive(program, main, timeout_ns)
        finally:
            _one_at_a_time.release()
        errors = (
            loop.failure,
            loop.shared_state.error(loop.shared_packages),
            KEPT_THREADS.error(loop.shared_packages),
        )
        failure = next((each for each in errors if each is not None), None)
        loop.failure, loop.shared_state, loop.shared_packages = None, SharedState(), set()
        if failure is not None:
            if task.done() and not task.cancelled():
                task.exception()  # Otherwise asyncio would log it later.
            raise failure
        return task.result()

    def _load(self, substitutes: Substitutes, real: Callable[..., Any], *args: Any) -> Any:
        """Import for the test, outside the simulation. Only the first run does it, so it must not count."""
        state = random.getstate()
        self.loop.shared_state.note_changes()
        try:
            with substitutes.suspended():
                return real(*args)
        finally:
            random.setstate(state)
            self.loop.shared_state.note_imports()

    def _drive[T](self, program: Coroutine[Any, Any, T], main: Life, timeout_ns: int) -> asyncio.Task[T]:
        loop = self.loop
        try:
            task: asyncio.Task[T] = loop.create_task(program, name=MAIN, context=main.new_context())
            self.deadline_ns = loop.world.now_ns + timeout_ns
            while not task.done() and loop.failure is None and loop.world.now_ns < self.deadline_ns:
                loop.run_while(lambda: not task.done() and loop.failure is None, self.deadline_ns)
            if not task.done():
                loop.fail(TimeoutError(self._describe_waits(timeout_ns)))
            elif not task.cancelled() and (error := task.exception()) is not None:
                loop.fail(error)
            loop.links.traffic.is_frozen = loop.failure is not None
            self.tally.has_struck |= self.exposure.has_met_work()
            self._cancel_tasks()
        finally:
            self.is_ending = self.is_over = loop.is_ending = True
            loop.links.traffic.is_frozen = False
            for life in self._lives:
                life.end()
            for name in (MAIN, *self.processes):
                loop.machines.pop(name).cuts = 0
            loop.links.lossy_until_ns = 0
            loop.links.retry()
            loop.threads.wake()  # It ends the threads.
            loop.tables.drop(gc.get_objects)
            bury(loop.remains)
        # A task reports an unretrieved error only when it is destroyed.
        for _ in range(LAST_COLLECTIONS):
            loop.drop_callbacks()
            if not gc.collect():
                break
        loop.report_unretrieved()
        return task

    def _cancel_tasks(self) -> None:
        loop = self.loop
        self.is_ending = loop.is_ending = True
        lives = [life for life in self._lives if not life.is_over]
        loop.links.lossy_until_ns = 0
        for life in lives:
            life.machine.cuts = 0
            life.pause_until(0)
        loop.links.retry()
        for life in lives:
            context = life.new_context()
            ending = loop.create_task(life.wind_down(), context=context)
            # At once, or its threads would find their sockets closed.
            ending.add_done_callback(lambda _: loop.life.end(), context=context)
        loop.run_while(lambda: not all(each.is_over for each in lives), loop.world.now_ns + CLEANUP_NS)

    def _describe_waits(self, timeout_ns: int) -> str:
        lines = [
            f"  {life.machine.name}{' (paused)' if life.is_paused else ''}"
            f"{' (cut off)' if life.machine.cuts else ''}, task {task.get_name()}: {_place_of(task)}"
            for life in self._lives
            for task in life.tasks
            if not task.done()
        ]
        lines += [
            f"  {strand.life.machine.name}, thread {thread.name}: {strand.place()}"
            for thread, strand in self.loop.threads.strands.items()
        ]
        if len(lines) > MAX_TASKS_SHOWN:
            lines[MAX_TASKS_SHOWN:] = [f"  and {len(lines) - MAX_TASKS_SHOWN} more"]
        head = f"the program has not ended after {timeout_ns / SECOND_NS:g} virtual seconds (timeout_s)"
        return "\n".join([f"{head}. Its tasks wait here:", *lines, *KEPT_THREADS.notes()])


def _place_of(task: asyncio.Task[Any]) -> str:
    """Return the outermost and the innermost calls of a task, without those of asyncio and this package."""
    places = []
    work: object = task.get_coro()
    while (frame := getattr(work, "cr_frame", None)) is not None:
        path = Path(frame.f_code.co_filename)
        if path.parent != _ASYNCIO_FOLDER and not is_own_file(frame.f_code.co_filename):
            places.append(f"{frame.f_code.co_name} ({path.name}:{frame.f_lineno})")
        work = getattr(work, "cr_await", None)
    if len(places) > 4:
        places[3:-1] = ["..."]
    return " > ".join(places) or getattr(task.get_coro(), "__qualname__", "?")
