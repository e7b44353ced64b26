"""The event loop's calls for bare sockets: `add_reader`, `add_writer` and the `sock_` methods."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from comity.blocks.programs.loop import Loop
from comity.blocks.programs.net.descriptors import STALE_NUMBER, Descriptor, Descriptors
from comity.blocks.programs.net.polling import number_of
from comity.blocks.programs.net.sockets import RouteProbe, Socket

NO_REAL_SOCKETS = "create a TCP socket during the run"


class _Watch:
    """Calls back in each round in which a socket is ready, while it is among its watchers."""

    def __init__(
        self, loop: Loop, descriptor: Descriptor, is_ready: Callable[[], bool], callback: Callable[[], object]
    ) -> None:
        self._loop, self._descriptor, self._is_ready, self._callback = loop, descriptor, is_ready, callback
        self._context = loop.life.new_context()
        self._is_scheduled = False

    def __call__(self) -> None:
        if not self._is_scheduled and self._is_ready():
            self._is_scheduled = True
            self._loop.call_soon(self._run, context=self._context)

    def _run(self) -> None:
        self._is_scheduled = False
        if self in self._descriptor.watchers.values() and self._is_ready():
            try:
                self._callback()
            finally:
                self()


class SocketLoop(Loop):
    """A loop that waits for the simulated sockets in `descriptors`."""

    descriptors: Descriptors

    def _descriptor_of(self, call: str, sock: object) -> Descriptor:
        if not isinstance(sock, Socket):
            self.refuse(f"loop.{call} with a real socket", NO_REAL_SOCKETS)
        if isinstance(sock, RouteProbe):
            self.refuse(f"loop.{call} with UDP", "use TCP")
        return sock.descriptor

    # -- callbacks

    def _watch(self, role: str, file: Any, callback: Callable[[], object]) -> None:
        if (number := number_of(file)) < STALE_NUMBER:
            self.refuse(f"loop.add_{role} for a real descriptor", NO_REAL_SOCKETS)
        if (descriptor := self.descriptors.by_number.get(number)) is None:
            raise ValueError(f"Invalid file descriptor: {number}")
        is_ready = descriptor.is_readable if role == "reader" else descriptor.is_writable
        descriptor.watchers[role] = watch = _Watch(self, descriptor, is_ready, callback)
        watch()

    def _unwatch(self, role: str, file: Any) -> bool:
        descriptor = self.descriptors.by_number.get(file if isinstance(file, int) else file.fileno())
        return descriptor is not None and descriptor.watchers.pop(role, None) is not None

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:  # type: ignore[override]
        self._watch("reader", fd, lambda: callback(*args))

    def add_writer(self, fd: Any, callback: Any, *args: Any) -> None:  # type: ignore[override]
        self._watch("writer", fd, lambda: callback(*args))

    def remove_reader(self, fd: Any) -> bool:
        return self._unwatch("reader", fd)

    def remove_writer(self, fd: Any) -> bool:
        return self._unwatch("writer", fd)

    # -- coroutines

    async def _until(self, descriptor: Descriptor, is_ready: Callable[[], bool]) -> None:
        while not is_ready():
            changed = self.create_future()

            def wake(changed: Any = changed) -> None:
                if not changed.done():
                    changed.set_result(None)

            descriptor.watchers[changed] = wake
            try:
                await changed
            finally:
                descriptor.watchers.pop(changed, None)

    async def _read[T](self, name: str, sock: object, call: Callable[[], T]) -> T:
        descriptor = self._descriptor_of(name, sock)
        await self._until(descriptor, descriptor.is_readable)
        return call()

    async def _connect(self, descriptor: Descriptor, address: Any, *, is_recorded: bool = False) -> None:
        descriptor.connect(address, is_recorded=is_recorded)
        await self._until(descriptor, lambda: not descriptor.is_connecting)
        if descriptor.connection is None and (error := descriptor.take_error()):
            raise error

    async def sock_connect(self, sock: Any, address: Any) -> None:
        await self._connect(self._descriptor_of("sock_connect", sock), address)

    async def sock_accept(self, sock: Any) -> Any:
        accepted, address = await self._read("sock_accept", sock, sock.accept)
        accepted.setblocking(False)
        return accepted, address

    async def sock_recv(self, sock: Any, nbytes: int) -> Any:
        return await self._read("sock_recv", sock, lambda: sock.recv(nbytes))

    async def sock_recv_into(self, sock: Any, buf: Any) -> Any:
        return await self._read("sock_recv_into", sock, lambda: sock.recv_into(buf))

    async def sock_sendall(self, sock: Any, data: Any) -> None:
        descriptor, rest = self._descriptor_of("sock_sendall", sock), memoryview(data).cast("B")
        while rest:
            await self._until(descriptor, descriptor.is_writable)
            with suppress(BlockingIOError):
                rest = rest[descriptor.send(rest) :]

    async def sock_sendfile(self, sock: Any, file: Any, offset: int = 0, count: Any = None, **_: Any) -> int:
        if offset:
            file.seek(offset)
        await self.sock_sendall(sock, data := file.read(count))
        return len(data)
