"""The sockets of a forked child. They stay in the parent, which has the network and makes the calls."""

import select
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from comity.blocks.programs.net.descriptors import Descriptor, Descriptors
from comity.blocks.programs.net.endpoints import KERNEL_BYTES, Endpoint
from comity.blocks.programs.net.pipes import Pipe
from comity.blocks.programs.net.ports import Connection
from comity.blocks.programs.net.transports import Address
from comity.blocks.programs.process.lives import Life


class SocketState(NamedTuple):
    """What a child knows of a socket without asking."""

    own: Address
    peer: Address | None
    is_listening: bool
    is_connecting: bool
    queued: int
    events: int

    @classmethod
    def of(cls, it: Descriptor) -> SocketState:
        """Return the present state."""
        peer = it.connection.peer if it.connection else None
        return cls(it.own, peer, it.is_listening, it.is_connecting, len(it.backlog), it.events())


class LentSockets:
    """The parent's side, which counts as one user of each. It calls `on_change` if the child should look."""

    def __init__(self, table: Descriptors, life: Life, on_change: Callable[[], None]) -> None:
        self._table, self._life, self._on_change = table, life, on_change
        self._lent: dict[int, Descriptor] = {}
        self._told: dict[int, SocketState] = {}

    def lend(self, descriptor: Descriptor) -> int:
        """Keep a socket open for the child, and return its number."""
        self._lent[descriptor.number] = descriptor
        descriptor.users += 1
        descriptor.watchers[self] = partial(self._check, descriptor)
        return descriptor.number

    def _check(self, descriptor: Descriptor) -> None:
        if SocketState.of(descriptor) != self._told.get(descriptor.number):
            self._on_change()

    def news(self) -> dict[int, SocketState]:
        """Return the states that have changed since the last call."""
        before, self._told = self._told, {number: SocketState.of(it) for number, it in self._lent.items()}
        return {number: state for number, state in self._told.items() if state != before.get(number)}

    def call(self, number: int, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Make a call of `RemoteDescriptor`."""
        if name == "open":
            return self.lend(Descriptor(self._table, self._life))
        if name == "accept":
            return self.lend(self._lent[number].accept())
        if name == "close":
            return self._take_back(number)
        return getattr(self._lent[number], name)(*args, **kwargs)

    def _take_back(self, number: int) -> None:
        descriptor = self._lent.pop(number)
        descriptor.watchers.pop(self, None)
        descriptor.release()

    def close(self) -> None:
        """Close those that no other process has."""
        for number in list(self._lent):
            self._take_back(number)


class BorrowedSockets:
    """The child's side. `ask` takes the arguments of `LentSockets.call`."""

    def __init__(self, ask: Callable[..., Any]) -> None:
        self.ask = ask
        self.by_handle: dict[int, RemoteDescriptor] = {}
        self._states: dict[int, SocketState] = {}

    def open(self, descriptor: Descriptor) -> None:
        """Let the parent open a socket for a new descriptor."""
        if not isinstance(descriptor, RemoteDescriptor):
            self.adopt(descriptor, self.ask(0, "open", (), {}))

    def adopt(self, descriptor: Descriptor, handle: int) -> None:
        """Turn a descriptor into a remote one, in place, because socket objects refer to it."""
        descriptor.__class__ = RemoteDescriptor
        self.by_handle[handle] = remote = cast("RemoteDescriptor", descriptor)
        remote.sockets, remote.handle = self, handle
        remote.connection = remote.endpoint = None
        remote.show(self._states.pop(handle))

    def update(self, states: dict[int, SocketState]) -> None:
        """Take the parent's news, which may precede `adopt`."""
        for handle, state in states.items():
            if handle in self.by_handle:
                self.by_handle[handle].show(state)
            else:
                self._states[handle] = state

    def notify(self) -> None:
        """Let those that watch a socket look at it."""
        for each in list(self.by_handle.values()):
            each.notify()


class RemoteDescriptor(Descriptor):
    """A socket that the parent has under the number `handle`."""

    sockets: BorrowedSockets
    handle: int
    _events: int

    def show(self, state: SocketState) -> None:
        """Take the state of the parent's socket."""
        self.own, self._events = state.own, state.events
        self.is_listening, self.is_connecting = state.is_listening, state.is_connecting
        self.backlog = cast("Any", range(state.queued))  # Others only ask for its length.
        if state.peer is not None and self.connection is None:
            self.endpoint = _RemoteEndpoint(self)
            pipe = cast("Pipe", SimpleNamespace(receiver=self.endpoint))  # All that `Endpoint.of` needs.
            self.connection = Connection(pipe, pipe, state.own, state.peer)

    def _ask(self, name: str, *args: Any, **kwargs: Any) -> Any:
        self._check_open()
        return self.sockets.ask(self.handle, name, args, kwargs)

    def notify(self) -> None:
        super().notify()
        if self.endpoint is not None:
            self.endpoint.on_change()

    def set_option(self, level: int, name: int, value: Any) -> None:
        self.options[level, name] = value
        if not self.is_closed:
            self._ask("set_option", level, name, value)

    def bind(self, address: Any) -> None:
        self._ask("bind", address)

    def listen(self) -> None:
        self._ask("listen")

    def accept(self) -> Descriptor:
        handle = self._ask("accept")
        self.sockets.adopt(accepted := RemoteDescriptor(self.table, self.life), handle)
        accepted.options = dict(self.options)
        return accepted

    def connect(self, address: Any, *, is_recorded: bool = False) -> None:
        self._ask("connect", address)  # What a child records does not reach the history.

    def take_error(self) -> OSError | None:
        return None if self.is_closed else cast("OSError | None", self._ask("take_error"))

    def is_readable(self) -> bool:
        return bool(self.events() & select.POLLIN)

    def is_writable(self) -> bool:
        return bool(self.events() & select.POLLOUT)

    def events(self) -> int:
        return select.POLLIN | select.POLLOUT if self.is_closed else self._events

    def recv(self, size: int, *, peek: bool = False) -> bytes:
        return b"" if self.is_closed else cast("bytes", self._ask("recv", size, peek=peek))

    def send(self, data: bytes | bytearray | memoryview) -> int:
        if self.is_closed:
            return super().send(data)
        return cast("int", self._ask("send", bytes(data[:KERNEL_BYTES])))

    def delay(self, delay_ns: int) -> None:
        if delay_ns and not self.is_closed:
            self._ask("delay", delay_ns)

    def shutdown(self, *, reading: bool, writing: bool) -> None:
        self._ask("shutdown", reading=reading, writing=writing)
        self.notify()

    def close(self) -> None:
        if not self._is_handed_over:
            self.give_back()

    def give_back(self) -> None:
        """Close it, even if a transport has taken it over."""
        if not self.is_closed:
            self._ask("close")
            del self.sockets.by_handle[self.handle]
            self.is_closed, self.is_connecting, self.is_listening = True, False, False
            self.backlog = cast("Any", range(0))
            self.life.resources.pop(self, None)
            Descriptor.notify(self)
            self.watchers.clear()


class _RemoteEndpoint(Endpoint):
    """The calls that a transport makes."""

    def __init__(self, descriptor: RemoteDescriptor) -> None:
        self._descriptor, self.is_closed = descriptor, False
        self.on_change = lambda: None

    @property
    def is_readable(self) -> bool:
        return self._descriptor.is_readable()

    @property
    def is_writable(self) -> bool:
        return self._descriptor.is_writable()

    def recv(self, most_bytes: int, *, peek: bool = False) -> bytes:
        return self._descriptor.recv(most_bytes, peek=peek)

    def send(self, data: bytes | bytearray | memoryview) -> int:
        return self._descriptor.send(data)

    def delay(self, delay_ns: int) -> None:
        self._descriptor.delay(delay_ns)

    def shutdown(self) -> None:
        self._descriptor.shutdown(reading=False, writing=True)

    def set_option(self, level: int, name: int, value: int | bytes) -> None:
        self._descriptor.set_option(level, name, value)

    def close(self) -> None:
        self.is_closed = True
        self._descriptor.give_back()
