"""What the drivers on threads and on asyncio share: the identity of a copy, and waiting for its calls."""

import asyncio
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import redis

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.protocol.copy import Copy
from comity.blocks.replicated.protocol.entries import Join
from comity.blocks.replicated.protocol.local import Host
from comity.client.errors import NotDoneError, reply_code
from comity.formats.calls import CommandError, IndeterminateError, error_of
from comity.system.forks import HomeProcess

CALLER_BYTES = 12
CLOSE_CHECK_S = 0.1
"""How often a closing copy is checked for a command that hangs."""
CLIENT_ERRORS = (redis.RedisError, OSError)


def _pid_namespace() -> str:
    """Return what all processes that share this one's process IDs have in common, or "" if it is unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""


def store_error(error: Exception) -> CommandError:
    """Return one of `CLIENT_ERRORS` as the error of an embedded store."""
    if isinstance(error, NotDoneError):
        return CommandError(f"TRYAGAIN {error}")
    if (code := reply_code(error)) is None:
        return IndeterminateError(f"INDETERMINATE {error}")
    return error_of(f"{code} {str(error).removeprefix(f'{code} ')}")


class Driver(ABC):
    """The host of a copy in this process. `run` names the run of an embedded node, and is otherwise empty."""

    def __init__(self, new_copy: Callable[[Host], Copy], run: bytes) -> None:
        self.caller = os.urandom(CALLER_BYTES) + run
        self.home = HomeProcess("this copy")
        self._namespace = _pid_namespace()
        self.process = f"{self._namespace}/{os.getpid():07}"
        """It has the same length in every process, as a seeded run needs."""
        self.copy = new_copy(self)

    def now_s(self) -> float:
        """Return the monotonic time."""
        return time.monotonic()

    def has_exited(self, join: Join) -> bool:
        """Return True if a copy ran in a local process that is dead."""
        namespace, _, pid = join.process.rpartition("/")
        if self._namespace and namespace == self._namespace:
            try:
                os.kill(int(pid), 0)
            except OSError as error:
                return isinstance(error, ProcessLookupError)
        return False

    @abstractmethod
    def in_background(self, work: Callable[[], None]) -> None:
        """Run `work`, and let the copy continue afterwards."""

    def wait(self, call: Call) -> Any:
        """Return the result of a call, and wait for it until its deadline."""
        deadline_s = call.deadline_s
        try:
            call.future.exception(min(deadline_s - self.copy.clock(), threading.TIMEOUT_MAX))
        except TimeoutError:
            if call.deadline_s > deadline_s:
                return self.wait(call)
            self.copy.time_out(call)
        except BaseException:
            call.abandon("the caller was interrupted")
            raise
        return call.future.result()

    async def finish(self, call: Call) -> None:
        """Return once a call has an outcome, at the latest at its deadline."""
        loop, done, thread = asyncio.get_running_loop(), asyncio.Event(), threading.get_ident()
        timer: asyncio.TimerHandle | None = None

        def notify(_: object) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                if threading.get_ident() == thread:
                    done.set()
                else:
                    loop.call_soon_threadsafe(done.set)

        def check_deadline(reached_s: float) -> None:
            nonlocal timer
            if call.deadline_s <= reached_s:
                self.copy.time_out(call)
            elif call.deadline_s < math.inf:
                timer = loop.call_later(call.deadline_s - self.now_s(), check_deadline, call.deadline_s)

        check_deadline(-math.inf)
        # Not `wrap_future`, which never completes if the method raises `StopIteration`.
        call.future.add_done_callback(notify)
        try:
            await done.wait()
        finally:
            if timer is not None:
                timer.cancel()
