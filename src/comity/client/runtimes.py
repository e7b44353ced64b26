"""One interface to commands, time and background work, for every kind of store, on threads and asyncio.

Logic is written once, as coroutines that await only a `Runtime`. On threads they block and never suspend.
A simulated cluster brings its own runtime, which resumes them in virtual time.
"""

import abc
import asyncio
import atexit
import os
import random
import secrets
import socket
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Protocol

import redis
import redis.asyncio

from comity.client.errors import INDETERMINATE, TRANSIENT_ERRORS, reply_code
from comity.client.retry import REPEAT_AFTER_S
from comity.formats.calls import Argument, CommandError, IndeterminateError
from comity.pooling.blocking import run_blocking
from comity.system.elapsed import elapsed_s

STORE_ERRORS = (redis.RedisError, CommandError)
"""What `Runtime.execute` raises: the first for a client, and the second for other stores."""
PATIENCE_S = 2.0
_TASKS: set[asyncio.Task[object]] = set()
"""An event loop keeps only weak references to its tasks. A simulated one keeps them until they are killed."""


class _Embedded(Protocol):
    dependents: set[Callable[[str], None]]

    def session(self) -> Any: ...


class _Simulated(Protocol):
    @property
    def runtime(self) -> Runtime: ...


type Store = redis.Redis | _Embedded | _Simulated
type AsyncStore = redis.asyncio.Redis | _Embedded | _Simulated


def error_code(error: BaseException) -> str | None:
    """Return the code of an error reply from any store, or None if there was no reply."""
    return error.prefix if isinstance(error, CommandError) else reply_code(error)


def is_transient(error: BaseException) -> bool:
    """Return whether the same command may succeed later. It may also have been executed already."""
    if (code := error_code(error)) is None:
        return isinstance(error, redis.ConnectionError | redis.TimeoutError)
    return code in TRANSIENT_ERRORS or code in (INDETERMINATE, "BUSY", "REPLACED")


def at_exit(hook: Callable[[], object]) -> Callable[[], None]:
    """Call `hook` when the program exits. Return what undoes this."""
    atexit.register(hook)
    return lambda: atexit.unregister(hook)


class Flag(Protocol):
    """An event that is set once."""

    def set(self) -> None:
        """Wake all waiters."""

    def is_set(self) -> bool:
        """Return whether it has been set."""

    async def wait(self, timeout_s: float | None) -> bool:
        """Return True once it is set, or False after `timeout_s`."""


class Runtime(abc.ABC):
    """What a coroutine needs from its surroundings."""

    def now_s(self) -> float:
        """Return the monotonic time."""
        return elapsed_s()

    def new_id(self) -> str:
        """Return 16 hexadecimal digits that no other call returns."""
        return secrets.token_hex(8)

    def process_name(self) -> str:
        """Return a name by which people can recognize this process."""
        return f"{socket.gethostname()}:{os.getpid()}"

    def uniform(self, low: float, high: float) -> float:
        """Return a random number in a range."""
        return random.uniform(low, high)

    def scope(self) -> tuple[object, ...]:
        """Return objects that are the same for all callers that can share background work."""
        return (self,)

    async def sleep(self, seconds: float) -> None:
        """Let time pass."""
        await self.flag().wait(seconds)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the body of a synchronous method."""
        return run_blocking(work)

    async def arun[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the body of an asyncio method."""
        return await work

    def on_close(self, stop: Callable[[], object]) -> Callable[[], None]:
        """On threads, call `stop` before the store closes or the program exits. Return what undoes this."""
        return lambda: None

    @abc.abstractmethod
    async def execute(self, *command: Argument, patience_s: float = PATIENCE_S) -> Any:
        """Execute a command that is safe to repeat. Raises one of `STORE_ERRORS`.

        After `patience_s` without a reply, a `comity.Client` tries another node, and an embedded or simulated
        store raises `IndeterminateError`.
        """

    @abc.abstractmethod
    def flag(self) -> Flag:
        """Return a new flag."""

    @abc.abstractmethod
    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the background."""


class _ThreadFlag:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout_s: float | None) -> bool:
        return self._event.wait(timeout_s and min(timeout_s, threading.TIMEOUT_MAX))


class _TaskFlag:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout_s: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._event.wait()
        return self.is_set()


class _RealRuntime(Runtime):
    """A client or an embedded store, on threads or asyncio."""

    def __init__(self, store: Any, is_async: bool, is_client: bool) -> None:
        self._store, self._is_async, self._is_client = store, is_async, is_client

    async def execute(self, *command: Argument, patience_s: float = PATIENCE_S) -> Any:
        if self._is_client:
            returned = self._store.execute_command(*command, **{REPEAT_AFTER_S: patience_s})
            return await returned if self._is_async else returned
        # In its own session, it waits behind neither the user's commands nor one that has timed out.
        with self._store.session() as session:
            try:
                if self._is_async:
                    async with asyncio.timeout(patience_s):
                        return await session.aexecute(*command)
                (reply,) = session.submit([command]).result(patience_s)
            except TimeoutError, ConnectionResetError:
                raise IndeterminateError("INDETERMINATE the store did not reply in time") from None
        if isinstance(reply, CommandError):
            raise reply
        return reply

    def scope(self) -> tuple[object, ...]:
        return self._store, asyncio.get_running_loop() if self._is_async else None

    def flag(self) -> Flag:
        return _TaskFlag() if self._is_async else _ThreadFlag()

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        try:
            if self._is_async:
                task = asyncio.create_task(work)
                if not getattr(task.get_loop(), "is_simulated", False):
                    _TASKS.add(task)
                    task.add_done_callback(_TASKS.discard)
            else:
                threading.Thread(target=run_blocking, args=(work,), name="comity-lease", daemon=True).start()
        except RuntimeError:
            work.close()
            raise

    def on_close(self, stop: Callable[[], object]) -> Callable[[], None]:
        def hook(_reason: str = "") -> None:
            stop()

        if self._is_async:
            return super().on_close(stop)
        if self._is_client:
            return at_exit(hook)
        self._store.dependents.add(hook)
        return lambda: self._store.dependents.discard(hook)


def require_form(store: object, *, is_async: bool, instead: str) -> None:
    """Raise `TypeError` for a client of the other form, for which `instead` is meant."""
    if isinstance(store, redis.Redis if is_async else redis.asyncio.Redis):
        raise TypeError(
            f"the client is {'synchronous' if is_async else 'an asyncio client'}; use `{instead}`"
        )


def runtime_for(store: object, *, is_async: bool, instead: str, is_lenient: bool = False) -> Runtime:
    """Return the runtime of a store. Raises `TypeError` if it is no store, or as `require_form` does.

    With `is_lenient`, an unknown object counts as a client, which may be set up later.
    """
    require_form(store, is_async=is_async, instead=instead)
    with suppress(RuntimeError):  # A proxy has no attributes until it is bound.
        if isinstance(runtime := getattr(store, "runtime", None), Runtime):
            return runtime
        if hasattr(store, "execute_command") or hasattr(store, "dependents"):
            return _RealRuntime(store, is_async, is_client=hasattr(store, "execute_command"))
    if is_lenient:
        return _RealRuntime(store, is_async, is_client=True)
    raise TypeError(
        "the store must be a client, the result of comity.open, or a simulated client such as "
        f"cluster.client(1), not {type(store).__name__}"
    )
