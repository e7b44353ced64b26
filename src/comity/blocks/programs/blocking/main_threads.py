"""Runs the function of a process, which may be asynchronous or not, and waits for its other threads."""

import asyncio
import dis
import inspect
import itertools
import threading
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import CodeType, FunctionType, MethodType
from typing import Any

from comity.blocks.programs.core import hooks
from comity.blocks.programs.loop import Loop


def _is_async(work: Callable[[], Any]) -> bool:
    """Recognize also `return serve(...)`, whose arguments may be tied to the thread that creates them."""
    while isinstance(work, partial):
        work = work.func
    if inspect.iscoroutinefunction(work) or inspect.iscoroutinefunction(type(work).__call__):
        return True
    if not (inspect.isfunction(work) or inspect.ismethod(work)):
        return False
    code, known = work.__code__, dict[str, object]()
    with suppress(ValueError):  # A variable has no value yet.
        names = inspect.getclosurevars(work)
        known = {**names.globals, **names.nonlocals}
    callees = {name for name, value in known.items() if _is_coroutine_function(value)}
    callees |= {
        it.co_name for it in code.co_consts if inspect.iscode(it) and it.co_flags & inspect.CO_COROUTINE
    }
    returned = set(_returned_calls(code))
    return bool(returned) and returned <= callees


def _is_coroutine_function(value: object) -> bool:
    """`isinstance` would evaluate a lazy proxy, such as Django's settings."""
    return type(value) in (FunctionType, MethodType, partial) and inspect.iscoroutinefunction(value)


def _returned_calls(code: CodeType) -> Iterator[str]:
    """Yield the name of `f` for each `return f(...)`, and an empty one for any other `return`."""
    first_names: dict[object, str] = {}
    for step, after in itertools.pairwise(dis.get_instructions(code)):
        start = step.positions and (step.positions.lineno, step.positions.col_offset)
        if step.opname.startswith("LOAD_"):
            first_names.setdefault(start, str(step.argval))
        if after.opname in ("RETURN_VALUE", "RETURN_CONST"):
            is_call = step.opname.startswith("CALL") and after.opname == "RETURN_VALUE"
            yield first_names.get(start, "") if is_call else ""


def _returns_only_none(work: Callable[[], Any]) -> bool:
    while isinstance(work, partial):
        work = work.func
    if not (inspect.isfunction(work) or inspect.ismethod(work)) or inspect.isgeneratorfunction(work):
        return False
    for before, step in itertools.pairwise(dis.get_instructions(work)):
        gives_none = (before.opname, before.argval) == ("LOAD_CONST", None) and not step.is_jump_target
        if step.opname == "RETURN_VALUE" and not gives_none:
            return False
    return True


async def call(loop: Loop, work: Callable[[], Any]) -> Any:
    """Return the result of a function, or of the awaitable that it returns.

    Only a call shows which of the two a plain function does. So it runs on a thread, and if it returns
    anything, it sees the running loop until it first blocks, as `lambda: asyncio.gather(...)` must.
    """
    if _is_async(work):
        return await work()
    context, shown = copy_context(), None if _returns_only_none(work) else loop
    signals = loop.life.signals

    def main() -> Any:
        hooks.show_loop(shown)
        signals.hand_to(threading.current_thread())
        try:
            result = context.run(work)
        finally:
            signals.hand_to(None)
        hooks.show_loop(None)
        return result

    result = await _on_thread(loop, main, "MainThread")
    if not inspect.isawaitable(result):
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError(f"{result.__qualname__} is a generator, so a process would run none of its code")
        return result
    for variable, value in context.items():
        variable.set(value)
    return await result


async def _on_thread(loop: Loop, work: Callable[[], Any], name: str) -> Any:
    ended: asyncio.Future[tuple[Any, BaseException | None]] = loop.create_future()

    def main() -> None:
        outcome: tuple[Any, BaseException | None]
        try:
            outcome = work(), None
        except BaseException as error:
            if ended.done():
                raise
            outcome = None, error
        if not ended.done():
            ended.set_result(outcome)

    threading.Thread(target=main, name=name, daemon=False).start()
    result, error = await ended
    if error is not None:
        raise error
    return result


def _awaited_threads(loop: Loop) -> list[threading.Thread]:
    life, own = loop.life, threading.current_thread()
    strands = loop.threads.strands
    return [it for it, strand in strands.items() if strand.life is life and not (it.daemon or it is own)]


def join_others(loop: Loop) -> None:
    """Block until the calling process's other threads that are no daemons have ended."""
    while waited := _awaited_threads(loop):
        waited[0].join()


def run_exit_calls(loop: Loop) -> None:
    """Call what the calling process has registered with `atexit`."""
    while (table := loop.life.table) is not None and table.exit_calls:
        try:
            table.exit_calls.pop()()
        except AssertionError as error:
            loop.fail(error)
        except Exception:  # noqa: BLE001
            traceback.print_exc()


async def join_threads(loop: Loop) -> None:
    """Wait for the calling process's threads that are no daemons, as Python does at its exit."""
    life = loop.life

    def join() -> None:
        join_others(loop)
        run_exit_calls(loop)

    loop.pools.shut_down(life)
    if _awaited_threads(loop) or (life.table is not None and life.table.exit_calls):
        await _on_thread(loop, join, "exit")


def block_on[T](loop: Loop, work: Awaitable[T]) -> T:
    """Wait on a simulated thread for what a coroutine would await."""
    if loop.threads.current is None:
        raise RuntimeError("this call blocks, so it needs a simulated thread; in a coroutine, use `await`")

    async def wait() -> T:
        return await work

    return asyncio.run_coroutine_threadsafe(wait(), loop).result()
