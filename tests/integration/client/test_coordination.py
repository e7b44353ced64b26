"""The same locks, elections and groups run on every kind of store, on threads and asyncio."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from tests.support.waiting import until

import comity
from comity.blocks import (
    AsyncElection,
    AsyncGroup,
    AsyncLock,
    CommandError,
    Election,
    Group,
    Lock,
    SimulatedCluster,
)
from comity.client.leases import Lease, async_read, async_write, read, write

pytestmark = pytest.mark.slow


@pytest.fixture
def embedded(tmp_path):
    with comity.open(tmp_path) as store:
        yield store


@pytest.fixture(params=["embedded", "simulated", "client", "plain"])
def open_store(request, node, plain_client):
    def opened(is_async=False):
        if request.param == "embedded":
            return contextlib.nullcontext(request.getfixturevalue("embedded"))
        if request.param == "simulated":
            return contextlib.nullcontext(SimulatedCluster(1).client(1))
        address = {"host": "127.0.0.1", "port": node.endpoint.redis_port}
        if request.param == "client":
            return (comity.AsyncClient if is_async else comity.Client)(**address)
        return (redis.asyncio.Redis if is_async else redis.Redis)(
            **address, decode_responses=True, protocol=3
        )

    return opened


def test_threads_hand_over_the_lead_and_a_lock(open_store):
    events = []
    callbacks = {"on_elected": events.append, "on_lost": lambda: events.append(0)}
    with open_store() as store, Election(store, "coordinated", "node a", **callbacks) as a:
        first = a.wait_until_elected(30)
        with Election(store, "coordinated", **callbacks) as b:
            assert (b.leader(), b.is_leader, a.wait_until_lost(0)) == (("node a", first), False, False)
            a.close()
            second = b.wait_until_elected(30)
        assert (events, a.leader()) == ([first, 0, second, 0], None)
        with Lock(store, "coordinated") as lock:
            assert not Lease(store, "coordinated").acquire(0)
            assert read(store, "a", lock.token) is None
            assert [write(store, "a", "x", token) for token in (second, lock.token)] == [False, True]


def test_tasks_hand_over_the_lead_and_a_lock(open_store):
    events = []
    callbacks = {"on_elected": events.append, "on_lost": lambda: events.append(0)}

    async def run(opened):
        async with opened as store, AsyncElection(store, "coordinated", "a", **callbacks) as a:
            first = await a.wait_until_elected(30)
            async with AsyncElection(store, "coordinated", **callbacks) as b:
                assert await b.leader() == ("a", first)
                lost, second, _ = await asyncio.gather(
                    a.wait_until_lost(), b.wait_until_elected(30), a.close()
                )
            assert (lost, events, await a.leader()) == (True, [first, 0, second, 0], None)
            async with AsyncLock(store, "coordinated") as lock:
                assert await async_read(store, "a", lock.token) is None
                assert not await async_write(store, "a", "x", second)

    asyncio.run(run(open_store(is_async=True)))


def test_callback_may_call_back_and_raise(open_store, caplog):
    seen = []

    def resign(_token):
        seen.append(election.leader().candidate)
        election.close()
        raise KeyError("from the callback")

    with open_store() as store:
        with (election := Election(store, "coordinated", "a", lease_s=600, on_elected=resign)):
            election.wait_until_elected(30)
            assert election.wait_until_lost(30)
        assert (seen, election.leader()) == (["a"], None)
    assert "from the callback" in caplog.text


def test_loss_is_reported_while_on_elected_runs(embedded):
    lost = threading.Event()
    with Election(
        embedded, "coordinated", lease_s=1, on_elected=lambda _: lost.wait(), on_lost=lost.set
    ) as election:
        assert election.wait_until_elected(30)
        embedded.execute("FLUSHALL")
        assert lost.wait(30)


def test_closing_the_store_ends_waits_and_hands_over_the_lead(embedded):
    leader, standby = (Election(embedded, "coordinated", lease_s=600) for _ in range(2))
    leader.start()
    assert leader.wait_until_elected(30)
    standby.start()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(standby.wait_until_elected, 60)
        until("the wait", waiting.running)
        standby.close()
        assert waiting.result(30) == 0
    embedded.close()
    with pytest.raises(CommandError, match="CLOSED"):
        Lock(embedded, "coordinated").acquire()
    with comity.open(embedded.path) as store:
        assert (leader.is_leader, Election(store, "coordinated").leader()) == (False, None)


def test_lease_reports_an_address_that_has_never_answered(tmp_path):
    client = redis.Redis(unix_socket_path=str(tmp_path / "none"), retry=None)
    with client, pytest.raises(redis.ConnectionError):
        Lease(client, "job", lease_s=0.01).acquire()


def test_threads_join_update_and_leave_a_group(open_store):
    changes = []
    with open_store() as store, Group(store, "team", lease_s=0.2) as observer:
        with Group(store, "team", "é", [1], lease_s=600, on_change=changes.append) as member:
            assert (member.members, member.owns("k")) == ({"é": [1]}, True)
            member.update([2])
            assert observer.wait_until(lambda members: members == {"é": [2]}, 30)
        assert observer.wait_until(lambda members: not members, 30)
    assert (changes[0].joined, changes[-1].is_member) == (("é",), False)


def test_tasks_join_update_and_leave_a_group(open_store):
    async def run(opened):
        async with opened as store, AsyncGroup(store, "team", lease_s=0.2) as observer:
            async with AsyncGroup(store, "team", "é", [1], lease_s=600) as member:
                assert (member.members, member.owns("k")) == ({"é": [1]}, True)
                member.update([2])
                assert await observer.wait_until(lambda members: members == {"é": [2]}, 30)
            assert await observer.wait_until(lambda members: not members, 30)
            assert await asyncio.gather(observer.wait_until(len), observer.close()) == [False, None]

    asyncio.run(run(open_store(is_async=True)))


def test_member_leaves_when_its_store_closes(tmp_path):
    with comity.open(tmp_path) as store:
        (member := Group(store, "team", "a", lease_s=600)).start()
    with comity.open(tmp_path) as store, Group(store, "team") as observer:
        assert (observer.members, member.is_member) == ({}, False)


def test_member_is_told_when_its_event_loop_ends(embedded):
    changes = []
    asyncio.run(AsyncGroup(embedded, "team", "a", lease_s=600, on_change=changes.append).start())
    assert [change.is_member for change in changes] == [True, False]


def test_threads_that_share_a_lock_take_turns(embedded):
    lock = Lock(embedded, "coordinated", lease_s=600)

    def add_one(_):
        with lock:
            embedded.set("count", int(embedded.get("count") or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add_one, range(12)))
    assert embedded.get("count") == b"12"


def test_thread_of_a_pool_enters_again_for_another_request(embedded):
    lock = Lock(embedded, "coordinated", lease_s=60)
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.current_thread).result()
        token = pool.submit(lock.__enter__).result(30).token
        second = pool.submit(lock.__enter__)
        until("the second request waits", lambda: second.done() or lock._turns.count(thread) == 2)
        lock.__exit__(None, None, None)
        assert second.result(30).token > token
        lock.__exit__(None, None, None)


def test_leader_hands_over_after_a_shutdown_has_cancelled_all_tasks(embedded):
    async def run():
        async with AsyncElection(embedded, "coordinated", lease_s=600) as election:
            await election.wait_until_elected(30)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
        assert await election.leader() is None

    asyncio.run(run())
