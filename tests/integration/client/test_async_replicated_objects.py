"""A `ReplicatedObject` in asyncio programs, on a real node."""

import asyncio
import decimal
import threading
import time
from contextlib import asynccontextmanager

import pytest
from tests.support.format_1_objects import copy_of
from tests.support.waiting import async_until

import comity
from comity.blocks import CopyStoppedError, ReplicatedObject, SimulatedCluster, read_only
from comity.blocks.replicated.protocol import checkpoints, membership
from comity.blocks.replicated.protocol.copy import Copy

pytestmark = pytest.mark.slow


class Counter:
    def __init__(self):
        self.total = 0

    def add(self, amount=1):
        self.total += amount
        return self.total

    def add_slowly(self, seconds):
        time.sleep(seconds)
        return self.add()

    def interrupt(self):
        raise KeyboardInterrupt

    @read_only
    def get(self):
        return self.total

    @read_only
    def precision(self):
        return decimal.getcontext().prec


@pytest.fixture
def new_client(node, plain_client):
    return lambda: comity.AsyncClient("127.0.0.1", node.endpoint.redis_port, decode_responses=True)


@pytest.fixture
def opened(new_client):
    @asynccontextmanager
    async def opened(**options):
        async with new_client() as client, copy_of(Counter, client, "key", **options) as copy:
            yield copy

    return opened


def test_copies_on_an_async_client_serve_calls_and_waits_without_a_thread(opened, monkeypatch, caplog):
    async def main():
        async with opened(format=1) as first, opened() as second:
            await first.aupgrade()
            caplog.clear()
            values = second.awatch(Counter.get)
            assert await anext(values) == 0
            results = await asyncio.gather(*(each.acall(Counter.add) for each in [first, second] * 5))
            assert sorted(results) == list(range(1, 11))
            assert await anext(values) == await first.await_until(Counter.get) == 10
            with decimal.localcontext(prec=3):
                async with opened() as third:
                    assert await third.acall(Counter.precision) == decimal.DefaultContext.prec
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert not caplog.records

    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
    asyncio.run(main())


def test_blocking_call_raises_on_the_loop_and_works_on_another_thread(opened):
    async def main():
        async with opened() as copy:
            for blocking in (copy.proxy.add, copy.snapshot, copy.close, copy.submit(Counter.get).result):
                with pytest.raises(RuntimeError, match="would block the event loop"):
                    blocking()
            assert await asyncio.to_thread(copy.proxy.add) == 1
            await asyncio.to_thread(copy.close)
            with pytest.raises(CopyStoppedError):
                await copy.acall(Counter.add)

    asyncio.run(main())


def test_change_to_an_item_raises_on_the_loop_and_works_on_another_thread(new_client):
    async def main():
        async with new_client() as client, ReplicatedObject(dict, client, "key", initial={1: []}) as carts:
            cart = await carts.acall(dict.get, 1)
            with pytest.raises(RuntimeError, match=r"acall\(dict.__setitem__"):
                cart.append("lost")
            await asyncio.to_thread(cart.append, "tea")
            assert await carts.acall(dict.get, 1) == ["tea"]

    asyncio.run(main())


def test_copy_starts_in_its_first_loop_and_stops_with_it(new_client):
    async def add():
        async with client:
            return await copy.acall(Counter.add)

    client = new_client()
    copy = ReplicatedObject(Counter, client, "key")
    with pytest.raises(RuntimeError, match="does not run"):
        copy.proxy.add()
    assert asyncio.run(add()) == 1
    with pytest.raises(CopyStoppedError, match="cancelled"):
        asyncio.run(add())
    copy.close()


def hold_next_append(client):
    """Return an event for the execution of the next XADD, and one that lets its reply through."""
    execute, sent, released = client.execute_command, asyncio.Event(), asyncio.Event()

    async def held(*command, **options):
        reply = await execute(*command, **options)
        if b"XADD" in command or "XADD" in command:
            sent.set()
            await released.wait()
        return reply

    client.execute_command = held
    return sent, released


def test_cancelled_call_is_withdrawn_unless_sent_and_a_cancelled_copy_reports_unknown(new_client):
    async def main():
        async with new_client() as client, ReplicatedObject(Counter, client, "key") as copy:
            assert await copy.acall(Counter.add) == 1
            await copy.asnapshot()
            sent, released = hold_next_append(client)
            logged = asyncio.create_task(copy.acall(Counter.add, 10))
            await sent.wait()
            unsent = asyncio.create_task(copy.acall(Counter.add, 100))
            await asyncio.sleep(0)
            assert logged.cancel()
            assert unsent.cancel()
            await asyncio.wait([logged, unsent])
            released.set()
            assert await copy.acall(Counter.add) == 12

            await copy.asnapshot()
            sent, _ = hold_next_append(client)
            logged = copy.submit(Counter.add)
            await sent.wait()
            unsent = copy.submit(Counter.add)
            copy._driver._task.cancel()
            await async_until(logged.done)
            assert isinstance(logged.exception(), comity.UnknownOutcomeError)
            assert isinstance(unsent.exception(), CopyStoppedError)

    asyncio.run(main())


def test_interrupt_in_a_method_stops_the_copy_and_is_not_its_outcome(opened):
    async def main():
        async with opened() as copy:
            calls.append(copy.submit(Counter.interrupt))
            await async_until(calls[0].done)

    calls = []
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert isinstance(calls[0].exception(), comity.UnknownOutcomeError)


def test_aclose_gives_up_on_a_store_that_does_not_answer(new_client):
    async def main():
        async with new_client() as client, ReplicatedObject(Counter, client, "key") as copy:
            client.execute_command = lambda *_, **__: asyncio.Event().wait()
            call = copy.submit(Counter.add)
            await asyncio.sleep(0)
        assert isinstance(call.exception(), CopyStoppedError)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())


def test_async_with_works_on_the_other_stores(tmp_path, caplog):
    async def main(store):
        async with ReplicatedObject(Counter, store) as copy:
            total = await copy.acall(Counter.add)
        assert copy.status().state == "stopped"
        return total

    with comity.open(tmp_path, engine="memory") as embedded:
        for store in (embedded, SimulatedCluster(1).client(1)):
            assert [asyncio.run(main(store)) for _ in range(2)] == [1, 2]
    assert "without a snapshot" not in caplog.text


def test_call_that_outlasts_the_removal_of_its_caller_counts_once_at_its_second_try(
    node, opened, monkeypatch, caplog
):
    async def main():
        async with opened(timeout_s=15) as writer:
            with (
                comity.Client("127.0.0.1", node.endpoint.redis_port) as client,
                ReplicatedObject(Counter, client, "key") as reader,
            ):
                assert await writer.acall(Counter.get) == reader.get() == 0
                assert await writer.acall(Counter.add_slowly, 1.5) == reader.get() == 1
                await writer.aclose()

    def submit(copy, call, real=Copy.submit):
        deadlines[call.name] = call, call.deadline_s
        real(copy, call)

    deadlines = {}
    monkeypatch.setattr(Copy, "submit", submit)
    monkeypatch.setattr(membership, "SILENCE_S", 0.3)
    monkeypatch.setattr(checkpoints, "QUIET_S", 0.05)
    asyncio.run(main())
    assert "calls of add_slowly were not applied" in caplog.text
    call, first_deadline_s = deadlines["add_slowly"]
    assert call.deadline_s > first_deadline_s + 1.4
