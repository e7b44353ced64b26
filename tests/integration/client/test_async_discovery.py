"""`comity.AsyncClient` finds and probes the nodes on its event loop."""

import asyncio
import gc
import socket
import threading
import time
import warnings
import weakref

import pytest
import redis
from tests.support.waiting import async_until

import comity
from comity.client import async_discovery

pytestmark = pytest.mark.slow


@pytest.fixture
def client(node, plain_client):
    return comity.AsyncClient("127.0.0.1", node.endpoint.redis_port)


def test_client_starts_no_thread_and_leaves_no_task_when_closed_and_reused(client, monkeypatch):
    async def use():
        for _ in range(2):
            count = await client.incr("count")
            await client.aclose()
            assert asyncio.all_tasks() == {asyncio.current_task()}
        return count

    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
    assert [asyncio.run(use()), asyncio.run(use())] == [2, 4]


def test_unclosed_client_moves_to_the_next_loop(client):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)  # Only its own loop can close a socket.
        assert [asyncio.run(client.incr("count")) for _ in range(3)] == [1, 2, 3]
        asyncio.run(client.aclose())
        gc.collect()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_loop_that_is_closed_during_a_refresh_logs_no_error_and_keeps_no_socket(client, caplog):
    async def start(turns):
        client.caller.refresher.start()
        for _ in range(turns):
            await asyncio.sleep(0)

    def open_sockets():
        gc.collect()
        return sum(type(each) is socket.socket and each.fileno() >= 0 for each in gc.get_objects())

    async def use():
        async with client:
            assert await client.ping()

    before = open_sockets()
    for turns in range(12):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(start(turns))
        loop.close()
    asyncio.run(use())
    assert open_sockets() <= before
    assert not caplog.records


def test_probe_logs_in_again_after_an_error_of_the_credential_provider(node, monkeypatch):
    class Provider(redis.CredentialProvider):
        calls = 0

        def get_credentials(self):
            self.calls += 1
            if self.calls == 1:
                raise LookupError("the secret is not there yet")
            return "default", "any"

    async def use():
        port, provider = node.endpoint.redis_port, Provider()
        async with comity.AsyncClient("127.0.0.1", port, credential_provider=provider) as client:
            await client.caller.begin_call()
            assert provider.calls == 2

    monkeypatch.setattr(async_discovery, "FAST_REFRESH_INTERVAL_S", 0)
    asyncio.run(use())


def test_dropped_client_stops_refreshing(node):
    async def use():
        client = comity.AsyncClient("127.0.0.1", node.endpoint.redis_port)
        await client.ping()
        refresher, schedule = weakref.ref(client.caller.refresher), client.caller.refresher._schedule
        client.caller.pool.close(True)
        del client
        await async_until(lambda: (gc.collect(), schedule.is_stopped)[1])
        assert refresher() is None
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(use())


def test_blocked_loop_does_not_make_a_node_unreachable(client, monkeypatch):
    async def use():
        refresher, (member,) = client.caller.refresher, client.caller.members.seeds
        refresher.start()
        for _ in range(5):
            await asyncio.sleep(0)
            time.sleep(0.25)
        await async_until(lambda: refresher.ready)
        assert not member.unreachable
        assert client.caller.commands.table_loaded
        await client.aclose()

    monkeypatch.setattr(async_discovery, "REPLY_TIMEOUT_S", 0.2)
    asyncio.run(use())


@pytest.mark.parametrize("is_silent", [True, False])
def test_only_silence_makes_a_node_unreachable(is_silent, monkeypatch):
    async def serve(reader, writer):
        while request := await reader.read(1000):
            if b"ROUTES" not in request:
                writer.write(b"-ERR unknown\r\n" * request.count(b"*"))
            elif not is_silent:
                for byte in b"-ERR a slow reply\r\n":
                    await asyncio.sleep(0.02)
                    writer.write(bytes([byte]))
        writer.close()
        served.set()

    async def use():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            async with comity.AsyncClient(*server.sockets[0].getsockname()) as client:
                await client.caller.begin_call()
                assert client.caller.members.seeds[0].unreachable == is_silent
            await served.wait()

    served = asyncio.Event()
    monkeypatch.setattr(async_discovery, "REPLY_TIMEOUT_S", 0.2)
    asyncio.run(use())
