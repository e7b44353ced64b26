"""Threads and tasks wait for replicated objects on real stores, whose idle copies share one poller."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from tests.support.real_nodes import running_node
from tests.support.waiting import until

import comity
from comity.blocks import CommandError, CopyStoppedError, ReplicatedObject
from comity.blocks.replicated.protocol.copy import Copy

pytestmark = pytest.mark.no_processes


class Queue:
    def __init__(self):
        self.jobs = []

    def put(self, job):
        self.jobs.append(job)

    def take(self):
        return self.jobs.pop(0) if self.jobs else None


def has_jobs(queue):
    return queue.jobs


@pytest.fixture(autouse=True)
def long_rests(monkeypatch):
    """Keep the timer of a young copy from hiding a lost wake-up."""
    monkeypatch.setattr(Copy, "_refresh_at_s", property(lambda copy: copy._started_s + 3600))


@pytest.fixture
def embedded(tmp_path):
    with comity.open(tmp_path, engine="memory") as store:
        yield store


@pytest.fixture
def client(tmp_path):
    with running_node(tmp_path) as node:
        node.start().ready()
        with comity.Client("127.0.0.1", node.port, protocol=3, decode_responses=True) as store:
            yield store


def until_asleep(queue):
    copy = queue._driver.copy
    until("only the poller asks", lambda: (copy._current_s or 0) > copy.answered_s + 0.1)


@pytest.mark.parametrize("kind", ["embedded", pytest.param("client", marks=pytest.mark.processes)])
def test_sleeping_consumers_take_each_job_once(kind, request):
    def consume(queue):
        taken = []
        while queue.wait_until(has_jobs, 30) and (job := queue.proxy.take()) != "stop":
            taken += [] if job is None else [job]
        return taken

    store = request.getfixturevalue(kind)
    with (
        ReplicatedObject(Queue, store) as producer,
        closing(ReplicatedObject(Queue, store)) as first,
        closing(ReplicatedObject(Queue, store)) as second,
        ThreadPoolExecutor(4) as pool,
    ):
        results = pool.map(consume, [first, second] * 2)
        until_asleep(first)
        until_asleep(second)
        for job in [*range(20), *["stop"] * 4]:
            producer.put(job)
        assert sorted(job for taken in results for job in taken) == list(range(20))


def test_tasks_are_woken_cancelled_and_ended_with_the_store(embedded):
    async def main():
        queue = ReplicatedObject(Queue, embedded)
        sizes = queue.awatch(lambda state: len(state.jobs))
        assert await anext(sizes) == 0
        for wait in (queue.await_until(has_jobs, 0.05), asyncio.wait_for(queue.await_until(has_jobs), 0.05)):
            with pytest.raises(TimeoutError):
                await wait
        until("the waits are forgotten", lambda: not queue._driver.copy.waiters)
        found = await asyncio.gather(queue.await_until(has_jobs), anext(sizes), queue.acall(Queue.put, 7))
        assert found == [[7], 1, None]
        asyncio.get_running_loop().call_soon(embedded.close)
        with pytest.raises(CopyStoppedError, match="store is closed"):
            await anext(sizes)

    asyncio.run(main())


def test_waiter_is_woken_while_the_shared_poll_hangs(embedded, monkeypatch):
    queue, began, released = ReplicatedObject(Queue, embedded), threading.Event(), threading.Event()

    def hang(_):
        began.set()
        released.wait(60)
        raise TimeoutError

    monkeypatch.setattr(queue._driver._poller._link, "execute_many", hang)
    future = queue.when(has_jobs)
    assert began.wait(30)
    ReplicatedObject(Queue, embedded).proxy.put(1)
    assert future.result(30) == [1]
    released.set()


def test_waiters_are_woken_if_only_stale_replies_reach_the_poller(embedded, monkeypatch):
    queues = [ReplicatedObject(Queue, embedded) for _ in range(2)]
    futures = [each.when(has_jobs) for each in queues]
    for each in queues:
        until_asleep(each)
    stale = embedded.execute("COMITY.LASTID", queues[0].name)

    def cut_off(commands):
        return [CommandError("CLUSTERDOWN") if "linearizable" in each else stale for each in commands]

    monkeypatch.setattr(queues[0]._driver._poller._link, "execute_many", cut_off)
    ReplicatedObject(Queue, embedded).proxy.put(1)
    assert [each.result(30) for each in futures] == [[1], [1]]


def test_sleeping_copy_ends_if_it_is_deleted_or_dropped(embedded):
    deleted, dropped = (ReplicatedObject(Queue, embedded, name) for name in ("deleted", "dropped"))
    future, driver = deleted.when(has_jobs), dropped._driver
    until_asleep(deleted)
    until_asleep(dropped)
    embedded.delete("deleted")
    del dropped
    assert "was deleted" in str(future.exception(30))
    until("the threads end", lambda: not (driver._thread.is_alive() or driver._poller._is_running))
