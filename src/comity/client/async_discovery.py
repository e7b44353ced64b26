"""Refreshes the topology of an asyncio client on its event loop, without a thread.

Each refresh is a short task, and a timer starts the next. One lasting task was rejected: a program that waits
for all its tasks would hang, and one that closes its loop before the client would get a warning.
"""

import asyncio
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, cast

import redis
import redis.asyncio

from comity.client import adapter
from comity.client.discovery import (
    FAST_REFRESH_INTERVAL_S,
    MIN_REFRESH_INTERVAL_S,
    REPLY_TIMEOUT_S,
    Probe,
    TopologyRefresher,
)
from comity.client.member import Member
from comity.system.dialing import connect_to_any, resolve
from comity.system.forks import never_destroy

_TASK_NAME = "comity-discovery"
_TICKS = 20
"""A node's silence is counted in this many timers in a row, so a blocked loop costs it only one of them."""


class _TcpProbe(adapter.AsyncConnection):
    _silent_ticks = 0

    async def send(self, *command: str | bytes) -> None:
        if self.writer is not None and self.writer.is_closing():
            self.drop()
        try:
            await self.send_command(*command)
        except BaseException:
            self.drop()  # After a credential provider's error, redis-py 5 stays connected without a login.
            raise

    async def receive(self) -> Any:
        return await self.read_response()

    def drop(self) -> None:
        self.abort()

    async def read_response(self, *args: Any, **options: Any) -> Any:
        try:
            return await self._unless_silent(super().read_response(*args, **options))
        except TimeoutError:
            self.drop()
            raise redis.TimeoutError(f"Timeout reading from {self.host}:{self.port}") from None

    async def open_socket(self, connect: Callable[[str], Awaitable[None]]) -> None:
        await connect_to_any(await resolve(self.host), lambda ip: self._unless_silent(connect(ip)), None)
        self.on_input(self._end_silence)  # A long reply on a slow link is no silence.

    def _end_silence(self) -> None:
        self._silent_ticks = 0

    async def _unless_silent[T](self, work: Awaitable[T]) -> T:
        """Await `work`. Raise `TimeoutError` once the loop has listened in vain for `REPLY_TIMEOUT_S`."""
        timer: asyncio.TimerHandle
        loop = asyncio.get_running_loop()

        def tick() -> None:
            nonlocal timer
            self._silent_ticks += 1
            if self._silent_ticks < _TICKS:
                timer = loop.call_later(REPLY_TIMEOUT_S / _TICKS, tick)
            else:
                limit.reschedule(loop.time())

        self._end_silence()
        async with asyncio.timeout(None) as limit:
            timer = loop.call_later(REPLY_TIMEOUT_S / _TICKS, tick)
            try:
                return await work
            finally:
                timer.cancel()


class _TlsProbe(_TcpProbe, redis.asyncio.SSLConnection):
    pass


class _Request(threading.Event):
    """A request for a refresh, which also calls `on_set`, since nothing can wait for it on a loop."""

    def __init__(self, on_set: Callable[[], None]) -> None:
        super().__init__()
        self._on_set = on_set

    def set(self) -> None:
        if not self.is_set():
            super().set()
            self._on_set()


def _discard(task: asyncio.Task[float]) -> None:
    """End a task of a closed loop, and keep asyncio from logging that as the program's error."""
    loop = task.get_loop()
    previous = loop.get_exception_handler() or type(loop).default_exception_handler

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if "task" not in context or context["task"].get_name() != _TASK_NAME:
            previous(loop, context)

    loop.set_exception_handler(handle)
    with suppress(RuntimeError):  # Its cleanup may need the loop.
        cast("Coroutine[Any, Any, float]", task.get_coro()).close()


def when_freed(owner: object, hook: Callable[[], None]) -> Callable[[], object]:
    """Call `hook` once `owner` is freed, but not when the program exits. Return what undoes this."""
    finalizer = weakref.finalize(owner, hook)
    finalizer.atexit = False
    return finalizer.detach


class _Schedule:
    """The refreshes on one event loop. Between two of them, it does not keep the refresher alive."""

    def __init__(self, refresher: TaskRefresher) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_stopped = False
        self._refresher = weakref.ref(refresher)
        self._probes: dict[Member, Probe] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._earliest_s = 0.0
        self._request = refresher.members.refresh_requested = _Request(self._hurry)
        self._forget_refresher = when_freed(refresher, self._stop_from_any_thread)
        self.task: asyncio.Task[float] | None = None
        """The refresh in progress."""
        self._begin()

    def stop(self) -> None:
        """Cancel the refresh or its timer, and close the connections."""
        self.is_stopped = True
        self._forget_refresher()
        for pending in (self._timer, self.task):
            if pending is not None:
                with suppress(RuntimeError):  # The loop is closed.
                    pending.cancel()
        for probe in self._probes.values():
            probe.drop()
        if self.task is not None and self.loop.is_closed():
            _discard(self.task)
        elif self.task is not None and not self.loop.is_running():
            never_destroy(self.task)  # It may never end, and asyncio would log that as the program's error.

    def _stop_from_any_thread(self) -> None:
        if self.loop.is_running():
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self.stop)
        else:
            self.stop()

    def _begin(self) -> None:
        self._timer = None
        if (refresher := self._refresher()) is not None:
            self._request.clear()
            self.task = self.loop.create_task(refresher.refresh(self._probes), name=_TASK_NAME)
            self.task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[float]) -> None:
        self.task = None
        if self.is_stopped or task.cancelled():
            self.stop()
            return
        pause_s = FAST_REFRESH_INTERVAL_S
        try:
            pause_s = task.result()  # The loop logs an error, such as that of a credential provider.
        finally:
            self._earliest_s = self.loop.time() + MIN_REFRESH_INTERVAL_S
            due_s = self._earliest_s + (0 if self._request.is_set() else pause_s)
            self._timer = self.loop.call_at(due_s, self._begin)

    def _hurry(self) -> None:
        if self._timer is not None and not (self.is_stopped or self.loop.is_closed()):
            self._timer.cancel()
            self._timer = self.loop.call_at(self._earliest_s, self._begin)


class TaskRefresher(TopologyRefresher):
    """Refreshes on the event loop of the client's latest call."""

    _schedule: _Schedule | None = None

    def start(self) -> None:
        if not self._is_running:
            self.close()
            self._schedule = _Schedule(self)

    def close(self) -> None:
        if self._schedule is not None:
            self._schedule.stop()

    async def wait_closed(self) -> None:
        """Return once the task that `close` has cancelled is gone."""
        if self._schedule and self._schedule.task and not self.is_on_another_loop:
            await asyncio.wait([self._schedule.task])

    @property
    def ready(self) -> bool:
        return self._refreshed and self._is_running

    @property
    def is_on_another_loop(self) -> bool:
        return self._schedule is not None and self._schedule.loop is not asyncio.get_running_loop()

    @property
    def _is_running(self) -> bool:
        return self._schedule is not None and not (self._schedule.is_stopped or self.is_on_another_loop)

    def _new_probe(self, member: Member) -> Probe:
        check = self._options["redis_connect_func"]
        options: dict[str, Any] = self._options | {"redis_connect_func": check and check.for_asyncio}
        no_limits: dict[str, Any] = {"socket_timeout": None, "socket_connect_timeout": None}
        kind = _TlsProbe if self._secure else _TcpProbe
        return kind(host=member.host, port=member.port, protocol=2, **no_limits, **options)
