"""Listeners respect the file descriptor budget, and back off when descriptors run out."""

import asyncio
import errno
import resource
import socket
from typing import Any, cast

import pytest
from tests.support.waiting import async_until

from comity.server import listener
from comity.server.errors import StartError
from comity.server.listener import (
    MAX_OPEN_TABLE_FILES,
    FdBudget,
    Listener,
    PendingConnections,
    allocate_descriptors,
    bind,
)


@pytest.mark.parametrize(
    ("soft", "hard", "shared"),
    [
        (1024, 1 << 20, FdBudget(43_472, 10_000, 16_896)),
        (1024, -1, FdBudget(43_472, 10_000, 16_896)),
        (-1, -1, FdBudget(43_472, 10_000, 16_896)),
        (1 << 20, 1 << 20, FdBudget(43_472, 10_000, 16_896)),
        (1024, 16_384, FdBudget(16_384, 10_000, 3352)),
        (1024, 10_704, FdBudget(10_704, 10_000, MAX_OPEN_TABLE_FILES)),
        (1024, 4096, FdBudget(4096, 3392, MAX_OPEN_TABLE_FILES)),
        (1024, 1024, FdBudget(1024, 608, 224)),
        (100, 256, FdBudget(256, 80, 32)),
    ],
)
def test_clients_get_descriptors_left_after_node_reserve(
    soft: int, hard: int, shared: FdBudget, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = [(soft, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, limit: limits.append(limit))
    assert allocate_descriptors(10_000) == shared
    assert limits[-1] == (soft, hard) or limits[-1] == (shared.limit, hard)


def test_too_low_file_limit_fails_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (170, 170))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    with pytest.raises(StartError, match="open file limit of 170 is too low; raise it"):
        allocate_descriptors(10_000)


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).write(b"hello")


def test_connections_over_capacity_wait_until_capacity_frees() -> None:
    async def main() -> None:
        made: list[Echo] = []
        room = 2

        def connection() -> Echo:
            made.append(Echo())
            return made[-1]

        listener = Listener(
            bind("127.0.0.1:0", "test", "--test"), connection, lambda: room - len(made), lambda *_, **__: None
        )
        sockets = [socket.create_connection(("127.0.0.1", listener.port)) for _ in range(5)]
        await async_until(lambda: len(made) == 2)
        await asyncio.sleep(0.1)
        assert len(made) == 2
        room = 5
        await async_until(lambda: len(made) == 5)
        listener.close()
        for each in sockets:
            each.close()

    asyncio.run(main())


def test_accept_backs_off_on_emfile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "ERROR_PAUSE_S", 0.02)

    class Full:
        """A listening socket whose first three accepts fail with EMFILE."""

        def __init__(self, real: socket.socket) -> None:
            self.real = real
            self.accept_calls = 0

        def accept(self) -> Any:
            self.accept_calls += 1
            if self.accept_calls <= 3:
                raise OSError(errno.EMFILE, "Too many open files")
            return self.real.accept()

        def __getattr__(self, name: str) -> Any:
            return getattr(self.real, name)

    async def main() -> None:
        logged: list[dict[str, Any]] = []
        (real,) = bind("127.0.0.1:0", "test", "--test")
        full = Full(real)
        listener = Listener(
            [cast("socket.socket", full)], Echo, lambda: 1, lambda *_, **fields: logged.append(fields)
        )
        with socket.create_connection(("127.0.0.1", listener.port)) as client:
            client.setblocking(False)
            assert await asyncio.get_running_loop().sock_recv(client, 5) == b"hello"
        assert [fields["error"] for fields in logged] == ["Too many open files"] * 3
        assert full.accept_calls <= 6
        listener.close()

    asyncio.run(main())


def test_oldest_pending_connection_is_evicted_at_limit() -> None:
    class Connection:
        aborted = False

        def abort(self) -> None:
            self.aborted = True

    async def main() -> None:
        connections = [Connection() for _ in range(5)]
        pending = PendingConnections(3, 60)
        for each in connections[:3]:
            pending.add(cast("asyncio.Transport", each))
        pending.remove(cast("asyncio.Transport", connections[0]))
        for each in connections[3:]:
            pending.add(cast("asyncio.Transport", each))
        assert [each.aborted for each in connections] == [False, True, False, False, False]
        assert len(pending) == 3

    asyncio.run(main())
