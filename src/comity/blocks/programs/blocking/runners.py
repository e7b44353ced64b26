"""`asyncio.run` on a simulated thread, as inside `uvicorn.run`. Its coroutine runs on the shared loop."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any

from comity.blocks.programs.blocking.thread_loops import replace_thread_loops, wait_for_tasks
from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import RUNNER_TASKS, THREAD_LOOP


class Finished:
    """The result of a call that has blocked a plain test. `asyncio.run` takes it, and has nothing to do."""

    def __repr__(self) -> str:
        return "<a call that has finished already, because it blocks in a plain `def` test>"


class _Runner:
    """What stands behind one `asyncio.Runner`."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._context = loop, copy_context()
        self._context.run(THREAD_LOOP.set, None)
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def run(self, work: Coroutine[Any, Any, Any] | Finished, context: Context | None = None) -> Any:
        if isinstance(work, Finished):
            return None
        if not asyncio.iscoroutine(work):
            raise ValueError(f"a coroutine was expected, got {work!r}")
        context, errors = self._context if context is None else context, []

        async def main() -> Any:
            RUNNER_TASKS.set(self._tasks)
            try:
                return await work
            except BaseException as error:  # noqa: BLE001 - a SystemExit would stop the shared loop
                errors.append(error)

        task = self._loop.create_task(main(), context=context)
        wait_for_tasks(self._loop, task.done)
        if errors:
            raise errors.pop()
        return task.result()

    def close(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        self._loop.threads.wait(lambda: all(task.done() for task in tasks))


def replace_runners(substitutes: Substitutes, loop: Loop) -> None:
    """Let threads call `asyncio.run`, and refuse other loops, which may have real sockets and clocks."""
    runners: dict[asyncio.Runner, _Runner] = {}

    def on_threads(owner: object, name: str, substitute: Callable[..., Any]) -> None:
        def choose(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            return (real if loop.threads.current is None else substitute)(*args, **kwargs)

        substitutes.replace(owner, name, choose)

    def run(main: Coroutine[Any, Any, Any], **_: object) -> Any:
        with asyncio.Runner() as runner:
            return runner.run(main)

    def run_in(runner: asyncio.Runner, coro: Any, *, context: Context | None = None) -> Any:
        return runners.setdefault(runner, _Runner(loop)).run(coro, context)

    def refuse(*_: object) -> None:
        loop.refuse("a second event loop", "use `asyncio.run` or `asyncio.new_event_loop`")

    def set_running(real: Callable[[object], None], running: object) -> None:
        if running is not None and running is not loop:
            refuse()
        real(running)

    replace_thread_loops(substitutes, loop)
    on_threads(asyncio, "run", run)
    on_threads(asyncio.Runner, "__enter__", lambda runner: runner)
    on_threads(asyncio.Runner, "get_loop", lambda _: loop)
    on_threads(asyncio.Runner, "run", run_in)
    on_threads(asyncio.Runner, "close", lambda runner: runners.pop(runner, _Runner(loop)).close())
    on_threads(asyncio.BaseEventLoop, "run_until_complete", refuse)
    on_threads(asyncio.BaseEventLoop, "run_forever", refuse)
    substitutes.replace(*hooks.SET_RUNNING_LOOP, set_running)
    substitutes.callback(runners.clear)
