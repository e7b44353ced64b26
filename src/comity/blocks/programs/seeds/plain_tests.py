"""Runs a plain `def` test on a simulated thread of the process `main`, where its waits block."""

import asyncio
import dis
import inspect
import itertools
import re
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Iterable
from contextvars import ContextVar
from functools import partial, wraps
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Protocol

from comity.blocks.programs.blocking.main_threads import block_on, call
from comity.blocks.programs.blocking.runners import Finished
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import Life, current_life
from comity.blocks.programs.seeds.seed_memory import is_users
from comity.units import SECOND_NS

_CLUSTER_NAME = re.compile(r"cluster|simulation|^sim$")
_TEST: ContextVar[tuple[Loop, threading.Thread] | None] = ContextVar("comity_plain_test", default=None)


class _Run(Protocol):
    """What this needs of `runs.Run`."""

    deadline_ns: int

    @property
    def loop(self) -> Loop: ...

    @property
    def processes(self) -> Collection[str]: ...


async def run_plain(loop: Loop, test: Callable[[], object]) -> None:
    """Run a test on a thread. If a decorator hides a coroutine function, await its result too."""
    results = []

    def main() -> None:
        _TEST.set((loop, threading.current_thread()))
        results.append(test())

    await call(loop, main)
    if inspect.iscoroutine(results[0]):
        await results[0]


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def in_plain_test() -> bool:
    """Return whether the caller is a plain test itself, and not one of its threads, tasks or processes."""
    test = _TEST.get()
    return test is not None and test[1] is threading.current_thread() and not _has_running_loop()


def blocking_in_plain_test[**P](method: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, Any]:
    """Let a plain test call a coroutine function. It cannot await, and the call would do nothing."""

    @wraps(method)
    def either(*args: P.args, **kwargs: P.kwargs) -> Any:
        work, test = method(*args, **kwargs), _TEST.get()
        if test is not None and in_plain_test():
            block_on(test[0], work)
            return Finished()
        if (life := current_life()) is not None and life.is_test:
            life.endings[work] = partial(_fail_if_unawaited, life, work, method.__name__)
        return work

    return either


def _fail_if_unawaited(life: Life, work: Coroutine[Any, Any, None], name: str) -> None:
    if inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
        work.close()
        advice = "await it, or call it from a plain `def` test's own thread"
        life.loop.fail(RuntimeError(f"{name} was never awaited, so it has done nothing; {advice}"))


def pass_time(run: _Run, total_ns: int) -> None:
    """Let time pass for a plain test. Until it starts a process, that does not count as its timeout."""
    loop = run.loop
    if not run.processes:
        run.deadline_ns += total_ns
    if run.processes or len(loop.threads.strands) > 1:
        time.sleep(total_ns / SECOND_NS)
    else:
        loop.world.run_until(loop.world.now_ns + total_ns)


def calls_run_async(roots: Iterable[object]) -> bool:
    """Return whether the user's code that a test names, directly or not, starts runs of its own.

    That must be known beforehand: runs do not nest, and starting the test again would repeat its effects.
    If that code also names another class or module with a `run_async`, only a call on a variable that is
    named like a cluster counts, or one in a wrapper of the same name.
    """
    is_called = has_namesake = False
    names: set[str] = set()
    spaces: dict[int, Any] = {}
    """The variables of the modules, classes and objects in which those names may be looked up."""
    seen: dict[int, object] = {}
    unseen = list(roots)
    while unseen:
        thing: Any = unseen.pop()
        if id(thing) not in seen:
            seen[id(thing)], kind = thing, type(thing)
            if kind is CodeType:
                for owner in _owners_of(thing, "run_async"):  # A function of that name is the user's.
                    if thing.co_name == "run_async" or _CLUSTER_NAME.search(owner):
                        return True
                    is_called = True
                names.update(thing.co_names)
                unseen += (each for each in thing.co_consts if type(each) is CodeType)
            elif kind is FunctionType:
                unseen += [*_closure(thing), vars(thing).get("__wrapped__")]
                if is_users(thing.__globals__.get("__name__", "")):
                    unseen.append(thing.__code__)
                    spaces[id(thing.__globals__)] = thing.__globals__
            elif kind is MethodType:
                unseen += thing.__func__, thing.__self__
            elif kind in (staticmethod, classmethod):
                unseen.append(thing.__func__)
            elif kind is partial:
                unseen += thing.func, *thing.args
            elif kind is ModuleType or issubclass(kind, type):
                module = thing.__name__ if kind is ModuleType else thing.__module__
                has_namesake |= "run_async" in vars(thing) and not str(module).startswith("comity.")
                if is_users(module):
                    spaces[id(thing)] = vars(thing)
                    unseen += () if kind is ModuleType else thing.__bases__
            else:
                unseen.append(kind)
        if not unseen:
            wanted = names | {"__init__", "__call__", "__enter__"}
            found = (space[name] for space in spaces.values() for name in wanted if name in space)
            unseen += (each for each in found if id(each) not in seen)
    return is_called and not has_namesake


def _owners_of(code: CodeType, name: str) -> Iterable[str]:
    """Yield the name before the dot, or whatever else is there, for each place that reads an attribute."""
    if name in code.co_names:
        for before, step in itertools.pairwise(dis.get_instructions(code)):
            if step.argval == name and step.opname in ("LOAD_ATTR", "LOAD_SUPER_ATTR"):
                yield str(
                    before.argval[-1] if isinstance(before.argval, tuple) and before.argval else before.argval
                )


def _closure(function: FunctionType) -> Iterable[object]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable has no value yet.
            continue
