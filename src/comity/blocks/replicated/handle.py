"""`ReplicatedObject`, and the proxy through which the user calls it."""

from __future__ import annotations

import asyncio
import operator
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import cached_property, partial, wraps
from typing import TYPE_CHECKING, Any, Concatenate, Generic, NoReturn, ParamSpec, TypeVar, cast

from comity.blocks._arguments import duration_ns, text_bytes
from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.copy import Copy
from comity.blocks.replicated.machine import encode_state
from comity.blocks.replicated.methods import READING_OPERATORS, WRITING_OPERATORS, Methods
from comity.blocks.replicated.threaded import ClientLink, EmbeddedLink, ThreadDriver
from comity.client import Client

if TYPE_CHECKING:
    from comity.blocks.cluster import SimulatedClient
    from comity.blocks.replicated.simulated import SimulatedDriver
    from comity.server.embedded import Embedded

T = TypeVar("T")
R = TypeVar("R")
P = ParamSpec("P")


class ReplicatedObject(Generic[T]):
    """The local copy of an instance of `cls`, whose methods must be deterministic. Thread-safe.

    `store` is an embedded store (`comity.open`), a `comity.Client`, or `SimulatedCluster.client(node)`.
    Copies with the same `name` are one object. The name is its key in the store, and defaults to
    "replicated:" and the name of the class. If the object does not exist, it starts as `cls()`, unless
    `create` is False. `types` lists further classes that occur in arguments or in the state; those in the
    module of `cls` are known. The constructor does not wait for the store.

    Calls are linearizable, durable before they return, and executed at most once. A call raises the method's
    own exception, `TypeError` for arguments that cannot be replicated, or `CopyStoppedError`. After
    `timeout_s`, it raises `comity.NotDoneError` if it was not executed, and otherwise
    `comity.UnknownOutcomeError`. A `with` block gives `proxy`, and closes the copy at its end.
    """

    def __init__(
        self,
        cls: type[T],
        store: Embedded | Client | SimulatedClient,
        name: str | None = None,
        *,
        timeout_s: float = 30.0,
        create: bool = True,
        types: Iterable[type] = (),
    ) -> None:
        if not isinstance(cls, type):
            raise TypeError(f"cls must be a class, not {cls!r}")
        self.name = f"replicated:{cls.__name__}" if name is None else name
        if not text_bytes("name", self.name):
            raise ValueError("name must not be empty")
        if not isinstance(create, bool):
            raise TypeError(f"create must be True or False, not {create!r}")
        duration_ns("timeout_s", timeout_s)
        self._timeout_s = timeout_s
        self._methods = Methods(cls, types)
        initial = encode_state(self._methods, cls()) if create else None
        self._driver = _start(partial(Copy, self._methods, self.name, initial), store)
        if isinstance(self._driver, ThreadDriver):
            weakref.finalize(self, self._driver.copy.close)

    @cached_property
    def proxy(self) -> T:
        """A stand-in for the object. Call its methods, or read its attributes, which returns copies."""
        return cast("T", _proxy_of(self, self._methods, self._call, self._read_attribute))

    def submit(
        self, method: Callable[Concatenate[T, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]:
        """Start a call, as in `submit(Counter.add, 1)`, and return its future, which cannot be cancelled.

        Writes that one thread submits are executed in that order. A read sees those that have completed.
        """
        return self._start_method(self._name_of(method), args, kwargs).future

    async def acall(self, method: Callable[Concatenate[T, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a method from asyncio, as in `await copy.acall(Counter.add, 1)`."""
        if not isinstance(self._driver, ThreadDriver):
            raise TypeError("a simulated cluster does not run under asyncio; use `submit`")
        call = self._start_method(self._name_of(method), args, kwargs)
        loop, done = asyncio.get_running_loop(), asyncio.Event()
        timer = loop.call_later(self._timeout_s, self._driver.copy.time_out, call)
        # Not `wrap_future`, which never completes if the method raises `StopIteration`.
        call.future.add_done_callback(lambda _: loop.call_soon_threadsafe(done.set))
        try:
            await done.wait()
            result: R = call.future.result()
            return result
        finally:
            timer.cancel()
            if not call.future.done():
                call.abandon("the caller was cancelled")

    def snapshot(self) -> None:
        """Wait until the copies have compared their states, and a snapshot includes all completed calls.

        Snapshots are automatic, so this is needed only before the behaviour of a method changes. Raises
        `TypeError` or `ValueError` if the state cannot be encoded, and the errors of a call.
        """
        self._driver.wait(self._start("snapshot"))

    def close(self) -> None:
        """Stop this copy, and fail the calls that still wait. The object and the store are not affected."""
        self._driver.stop()

    def __enter__(self) -> T:
        return self.proxy

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        copy = self._driver.copy
        status = (
            f", stopped: {copy.stopped}" if copy.stopped else copy.trouble and f", waiting: {copy.trouble}"
        )
        return f"<ReplicatedObject {self.name!r} of {self._methods.cls.__qualname__}{status}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a ReplicatedObject cannot be copied or pickled; create another with the same name")

    if not TYPE_CHECKING:  # A type checker would accept any name.

        def __getattr__(self, name):
            advice = "" if name.startswith("_") else f"; for that of the object, write .proxy.{name}"
            raise AttributeError(f"ReplicatedObject has no attribute {name!r}{advice}")

    def _name_of(self, method: object) -> str:
        cls, name = self._methods.cls, getattr(method, "__name__", "")
        if not any(vars(base).get(name) is method for base in cls.__mro__):
            raise TypeError(f"method must be given as {cls.__qualname__}.NAME, not {method!r}")
        return name

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self._driver.wait(self._start_method(name, args, kwargs))

    def _read_attribute(self, name: str) -> Any:
        return self._driver.wait(self._start(name, read=operator.attrgetter(name)))

    def _start_method(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        if self._methods.check(name, len(args), tuple(kwargs)):
            return self._start(name, read=operator.methodcaller(name, *args, **kwargs))
        return self._start(name, self._methods.encode(name, args, kwargs))

    def _start(self, name: str, encoded: bytes = b"", read: Callable[[Any], Any] | None = None) -> Call:
        copy, future = self._driver.copy, self._driver.new_future()
        future.set_running_or_notify_cancel()
        call = Call(name, future, copy.clock() + self._timeout_s, encoded, read, owner=self)
        copy.submit(call)
        self._driver.wake()
        return call


def _start(
    new_copy: Callable[[bytes, Callable[[], float]], Copy], store: Any
) -> ThreadDriver | SimulatedDriver:
    if _is_instance(store, "comity.blocks.cluster", "SimulatedClient"):
        from comity.blocks.replicated.simulated import SimulatedDriver

        return SimulatedDriver(new_copy, store)
    copy = new_copy(os.urandom(12), time.monotonic)
    if _is_instance(store, "comity.server.embedded", "Embedded"):
        return ThreadDriver(copy, EmbeddedLink(store))
    # Plain redis-py may repeat a command unnoticed, so its errors do not show that nothing was executed.
    if isinstance(store, Client) and store.has_failover:
        return ThreadDriver(copy, ClientLink(store))
    raise TypeError(
        "store must come from comity.open or SimulatedCluster.client, or be a comity.Client without a "
        f"connection pool of its own, not {type(store).__name__}"
    )


def _is_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance`, but without importing the server or the simulator."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _proxy_of(
    handle: ReplicatedObject[Any],
    methods: Methods,
    call: Callable[..., Any],
    read_attribute: Callable[[str], Any],
) -> object:
    """Return an object that forwards to `handle`. It has a class of its own, for the sake of operators."""

    def forward(name: str) -> Any:
        @wraps(getattr(methods.cls, name))
        def method(_: object, /, *args: Any, **kwargs: Any) -> Any:
            return call(name, *args, **kwargs)

        return method

    def read(_: object, name: str) -> Any:
        if name.startswith(("__", "_ipython_", "_repr_")):  # Probes by tools.
            raise AttributeError(name)
        return read_attribute(name)

    def reject(_: object, name: str, value: object = None) -> NoReturn:
        raise AttributeError(f"only a method can change {name!r} of a replicated object")

    names = [name for name in dir(methods.cls) if not name.startswith("__")]
    names += [*READING_OPERATORS, *WRITING_OPERATORS]
    namespace = {name: forward(name) for name in names if methods.is_method(name)}
    namespace |= {"__getattr__": read, "__setattr__": reject, "__delattr__": reject}
    namespace |= {"__repr__": lambda _: f"<proxy of {handle!r}>", "__reduce__": lambda _: handle.__reduce__()}
    return type(f"{methods.cls.__name__}Proxy", (), namespace)()
