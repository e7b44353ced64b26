"""Connections are made although the DNS lookup outlasts the dial timeout, and errors have a text."""

import asyncio
import contextlib
import io
import json
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.peer_ports import KEY, Node, run
from tests.support.waiting import async_until

from comity import AsyncClient
from comity.observe.log import EventLog, error_text
from comity.server.peers import client as peer_client
from comity.system import dialing

DIAL_TIMEOUT_S = 0.1


@pytest.fixture(autouse=True)
def lookups(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Install a resolver that knows only `slow.test`, and never answers for `hangs.test`."""
    asked: list[str] = []
    ended, real = threading.Event(), socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **options: Any) -> Any:
        asked.append(host)
        if host == "slow.test":
            time.sleep(2 * DIAL_TIMEOUT_S)
            return real("::1", *args, **options) + real("127.0.0.1", *args, **options)
        if host == "hangs.test":
            ended.wait()
        if host.endswith(".test"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(peer_client, "DIAL_TIMEOUT_S", DIAL_TIMEOUT_S)
    yield asked
    ended.set()


@pytest.mark.parametrize("key", [KEY, ""])
def test_peers_connect_after_a_slow_lookup(key: str) -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, key)
        for node in (one, two):
            node.address = node.address.replace("127.0.0.1", "slow.test")
        one.add_peers(two)
        two.add_peers(one)
        await async_until(lambda: one.peers.up and two.peers.up)

    run(body)


def test_failed_lookups_are_logged_by_name(monkeypatch: pytest.MonkeyPatch, lookups: list[str]) -> None:
    monkeypatch.setattr(dialing, "LOOKUP_TIMEOUT_S", 0.05)

    async def body() -> None:
        node = Node(1, KEY)
        node.port.set_peers({2: "hangs.test:1", 3: "unknown.test:1"})

        def errors(peer: int) -> list[str]:
            return [fields["error"] for _, fields in node.logged if fields.get("peer") == peer]

        await async_until(
            lambda: len(errors(2)) > 1 and any("unknown.test failed" in each for each in errors(3))
        )
        assert errors(2)[0] == "the DNS lookup of hangs.test took more than 0.05 s"
        assert lookups.count("hangs.test") == 1

    run(body)


def test_silent_address_is_skipped_and_does_not_count_as_refused() -> None:
    async def connect(address: str) -> str:
        if address == "silent":
            await asyncio.Event().wait()
        if address == "closed":
            raise ConnectionRefusedError
        return address

    assert asyncio.run(dialing.connect_to_any(["silent", "closed", "open"], connect, 0.01)) == "open"
    with pytest.raises(TimeoutError, match="the connection to silent timed out"):
        asyncio.run(dialing.connect_to_any(["closed", "silent"], connect, 0.01))


@pytest.mark.slow
def test_async_client_connects_after_a_slow_lookup() -> None:
    async def body() -> None:
        received = bytearray()

        async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer):
                received.extend(await reader.read(1000))

        async with await asyncio.start_server(record, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            # The name tells the client's own connection from that of its topology refresher.
            options = {"client_name": "marker", "protocol": 2, "socket_connect_timeout": DIAL_TIMEOUT_S}
            async with AsyncClient(host="slow.test", port=port, **options) as client:
                call = asyncio.ensure_future(client.ping())
                await async_until(lambda: b"marker" in received)
                call.cancel()
                await asyncio.gather(call, return_exceptions=True)

    asyncio.run(body())


def test_logged_error_is_never_empty() -> None:
    assert (error_text(TimeoutError()), error_text(EOFError())) == ("timed out", "EOFError")
    stream = io.StringIO()
    EventLog(stream=stream).emit("warning", "peer cannot be reached", 0, peer=2, error="")
    assert json.loads(stream.getvalue())["error"]
