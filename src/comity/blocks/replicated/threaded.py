"""Runs a copy on a thread, against an embedded store or a client of a cluster."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import redis

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.copy import Copy
from comity.blocks.replicated.stream import Pause
from comity.client.errors import NotDoneError, reply_code
from comity.formats.calls import Argument, CommandError, IndeterminateError, error_of

if TYPE_CHECKING:
    from comity.client import Client

CLOSE_WAIT_S = 1.0
"""How long `stop` waits for a command in progress. The thread ends by itself after a slower one."""


class ThreadDriver:
    """Carries out the steps of a copy with `execute`, and calls `release` at the end. Thread-safe."""

    def __init__(self, copy: Copy, execute: Callable[..., Any], release: Callable[[], None]) -> None:
        self.copy = copy
        self._execute = execute
        self._release = release
        self._wake = threading.Event()
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name="comity-replicated", daemon=True)
        self._thread.start()

    def new_future(self) -> Future[Any]:
        """Return the future for a call."""
        if os.getpid() != self._pid:
            raise RuntimeError("this copy runs in the parent process; create one after the fork")
        return Future()

    def wake(self) -> None:
        """End an idle pause."""
        if not self._wake.is_set():
            self._wake.set()

    def wait(self, call: Call) -> Any:
        """Return the result of a call, and wait for it until its deadline."""
        if threading.current_thread() is self._thread:
            call.abandon("a method or callback of a replicated object cannot wait for it", RuntimeError)
        try:
            call.future.exception(call.deadline_s - self.copy.clock())
        except TimeoutError:
            self.copy.time_out(call)
        except BaseException:
            call.abandon("the caller was interrupted")
            raise
        return call.future.result()

    def stop(self) -> None:
        """Stop the copy."""
        self.copy.close()
        self._wake.set()
        if threading.current_thread() is not self._thread and os.getpid() == self._pid:
            self._thread.join(CLOSE_WAIT_S)

    def _run(self) -> None:
        steps = self.copy.run()
        with suppress(StopIteration):
            step = next(steps)
            while True:
                try:
                    reply = self._pause(step) if isinstance(step, Pause) else self._execute(*step)
                except Exception as error:  # noqa: BLE001  # The copy handles it.
                    step = steps.throw(error)
                else:
                    step = steps.send(reply)
        self._release()

    def _pause(self, pause: Pause) -> None:
        self._wake.clear()
        if self.copy.stopped is None and not (pause.is_idle and self.copy.inbox):
            self._wake.wait(pause.seconds)


def client_executor(client: Client) -> Callable[..., Any]:
    """Return a function that executes a command through a client, as `Embedded.execute` does."""
    return partial(_execute, client)


def _execute(client: Client, name: str, *arguments: Argument) -> Any:
    try:
        # redis-py converts no reply to a command whose name is bytes.
        return client.execute_command(name.encode(), *arguments, NEVER_DECODE=True)
    except NotDoneError as error:
        raise CommandError(f"TRYAGAIN {error}") from error
    except (redis.RedisError, OSError) as error:
        if (code := reply_code(error)) is None:
            raise IndeterminateError(f"INDETERMINATE {error}") from error
        raise error_of(f"{code} {str(error).removeprefix(f'{code} ')}") from error
