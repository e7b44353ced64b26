"""The event loop that a thread creates and runs by hand, as arq's does. The shared loop does its work."""

import asyncio
import threading
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

import uvloop

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import THREAD_LOOP


def wait_for_tasks(loop: Loop, is_done: Callable[[], bool]) -> None:
    """Block a thread while its coroutines run. Meanwhile its signal handlers run where they do."""
    if (signals := loop.threads.own_signals()) is not None:
        signals.hand_to(None)
    try:
        loop.threads.wait(is_done)
    finally:
        if signals is not None:
            signals.hand_to(threading.current_thread())


class ThreadLoop(asyncio.AbstractEventLoop):
    """Its tasks and callbacks have it in their context, and wait while no thread runs it."""

    def __init__(self, shared: Loop) -> None:
        self._shared, self._life = shared, shared.life
        self._is_running = self._is_stopping = self._is_closed = False
        self._exit: BaseException | None = None
        self._life.idle_loops[self] = []

    def __getattribute__(self, name: str) -> Any:
        """Leave to the shared loop what this class does not define."""
        if name.startswith("_") or name in vars(ThreadLoop):
            return super().__getattribute__(name)
        return getattr(self._shared, name)

    def _own(self, context: Context | None) -> Context:
        if self._is_closed:
            raise RuntimeError("Event loop is closed")
        context = copy_context() if context is None else context
        if context.get(THREAD_LOOP) is not self:
            context = context.copy()
            context.run(THREAD_LOOP.set, self)
        return context

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        return self._shared.call_soon(callback, *args, context=self._own(context))

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        return self._shared.call_soon_threadsafe(callback, *args, context=self._own(context))

    def call_later(self, delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        return self._shared.call_later(delay, callback, *args, context=self._own(context))

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        return self._shared.call_at(when, callback, *args, context=self._own(context))

    def add_signal_handler(self, sig: Any, callback: Any, *args: Any) -> None:  # type: ignore[override]
        self._shared.add_signal_handler(sig, self.call_soon, callback, *args)

    def create_task(self, coro: Any, *, context: Any = None, **options: Any) -> Any:
        return self._shared.create_task(coro, context=self._own(context), **options)

    def run_until_complete(self, future: Any) -> Any:
        self._check_idle()
        task = future if asyncio.isfuture(future) else self.create_task(_awaited(future))
        self._run(task.done)
        if not task.done():
            raise RuntimeError("Event loop stopped before Future completed.")
        return task.result()

    def run_forever(self) -> None:
        self._check_idle()
        self._run(bool)

    def _check_idle(self) -> None:
        if self._is_closed:
            raise RuntimeError("Event loop is closed")
        if self._is_running or self._shared.threads.current is None:
            raise RuntimeError("This event loop is already running")

    def _run(self, is_done: Callable[[], bool]) -> None:
        self._is_running = True
        self._shared.ready.extend(self._life.idle_loops.pop(self, ()))
        try:
            wait_for_tasks(self._shared, lambda: self._is_stopping or is_done())
        finally:
            self._is_running = self._is_stopping = False
            self._life.idle_loops[self] = []
        if (error := self._exit) is not None:
            self._exit = None
            raise error

    def interrupt(self, error: BaseException) -> None:
        """Raise the `SystemExit` or `KeyboardInterrupt` of a callback on the thread that runs it."""
        self._exit, self._is_stopping = error, True

    def stop(self) -> None:
        self._is_stopping = True

    def is_running(self) -> bool:
        return self._is_running

    def is_closed(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        if self._is_running:
            raise RuntimeError("Cannot close a running event loop")
        self._is_closed = True
        if not self._life.idle_loops.get(self):
            self._life.idle_loops.pop(self, None)


async def _awaited(awaitable: Any) -> Any:
    return await awaitable


def replace_thread_loops(substitutes: Substitutes, loop: Loop) -> None:
    """Give threads a `ThreadLoop` where they ask asyncio or uvloop for a loop."""
    chosen = threading.local()

    def on_threads(owner: object, name: str, substitute: Callable[..., Any]) -> None:
        def choose(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            return (real if loop.threads.current is None else substitute)(*args, **kwargs)

        substitutes.replace(owner, name, choose)

    def new(_: object) -> ThreadLoop:
        return ThreadLoop(loop)  # type: ignore[abstract]

    def get(policy: object) -> Any:
        if getattr(chosen, "loop", None) is None:
            raise RuntimeError(
                f"There is no current event loop in thread {threading.current_thread().name!r}."
            )
        return chosen.loop

    on_threads(hooks.LOOP_POLICY, "get_event_loop", get)
    on_threads(hooks.LOOP_POLICY, "set_event_loop", lambda _, loop: setattr(chosen, "loop", loop))
    on_threads(asyncio, "set_event_loop_policy", lambda policy: None)  # noqa: ARG005
    on_threads(hooks.LOOP_POLICY, "new_event_loop", new)
    on_threads(uvloop, "new_event_loop", lambda: new(None))
