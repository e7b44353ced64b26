"""Locks and elections through faults, in virtual time."""

import asyncio
import math
from datetime import timedelta

import pytest

from comity.blocks import (
    AsyncElection,
    AsyncLock,
    CommandError,
    Election,
    Group,
    IndeterminateError,
    Lock,
    NotHeldError,
    SimulatedCluster,
)
from comity.checkers import UnsuitableHistory, check_history
from comity.client.leases import Lease

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster():
    return SimulatedCluster(1)


def candidate(client, name, events):
    election = Election(
        client,
        "job",
        name,
        lease_s=2,
        on_elected=lambda _: events.append(f"+{name}"),
        on_lost=lambda: events.append(f"-{name}"),
    )
    election.start()
    return election


def intercept(client, marker, fault):
    """Await `fault()` once, between the execution of a script that contains `marker` and its reply."""
    execute, seen = client.runtime.execute, []

    async def faulty(*command, **options):
        reply = await execute(*command, **options)
        if command[0] == "EVAL" and marker in command[1] and not seen:
            seen.append(command)
            await fault()
        return reply

    client.runtime.execute = faulty
    return seen


async def lose_reply():
    raise IndeterminateError("INDETERMINATE")


def test_partitioned_leader_is_told_first_and_campaigns_again():
    cluster, events = SimulatedCluster(3), []
    a = candidate(cluster.client(1), "a", events)
    first = a.wait_until_elected(5)
    b = candidate(cluster.client(2), "b", events)
    cluster.partition(1)
    second = b.wait_until_elected(15)
    cluster.heal()
    assert a.leader() == ("b", second)
    b.close()
    assert a.wait_until_elected(5) > second > first > 0
    assert events == ["+a", "-a", "+b", "-b", "+a"]


def test_leader_is_told_first_while_its_renewal_hangs(cluster):
    client, events = cluster.client(1), []
    intercept(client, "DEL", lambda: client.runtime.sleep(60))
    assert candidate(client, "a", events).wait_until_elected(1)
    cluster.run(1.9)
    assert events == ["+a", "-a", "+a"]


@pytest.mark.parametrize("kind", [Lease, Lock])
def test_waiting_outlasts_a_loss_of_quorum(kind):
    cluster = SimulatedCluster(2)
    client = cluster.client(1)
    lock = kind(client, "job", lease_s=1)
    cluster.partition(1)
    began_s = cluster.now_s
    assert not lock.acquire(timeout_s=1)
    assert cluster.now_s < began_s + 1.5
    client.runtime.world.after(8 * 10**9, cluster.heal)
    assert lock.acquire()
    assert lock.held


@pytest.mark.parametrize(("timeout_s", "holders"), [(0, []), (5, ["a"])])
def test_unknown_outcome_neither_strands_nor_doubles_a_slot(cluster, timeout_s, holders):
    client = cluster.client(1)
    intercept(client, "PXAT", lose_reply)
    lock = Lock(client, "job", count=2, lease_s=600, holder="a")
    assert lock.acquire(timeout_s) == bool(holders)
    cluster.run(0.1)
    assert lock.holders() == holders


def test_delayed_request_does_not_revive_an_old_token(cluster):
    client = cluster.client(1)
    seen = intercept(client, "PXAT", lose_reply)
    lock = Lock(client, "job", lease_s=1)
    lock.acquire()
    client.runtime.pause(1.2)
    cluster.run(1.1)
    assert cluster.execute(1, *seen[0])[0] > lock.token
    cluster.run(0.3)
    assert not lock.held


def test_grant_that_arrives_after_its_expiry_is_requested_again(cluster):
    client = cluster.client(1)
    intercept(client, "PXAT", lambda: client.runtime.sleep(2))
    with Lock(client, "job", lease_s=1) as lock:
        assert lock.held


def test_cancelled_acquisition_frees_its_slot(cluster):
    client = cluster.client(1)
    executed = asyncio.Event()
    intercept(client, "PXAT", lambda: executed.set() or client.runtime.sleep(60))

    async def run():
        lock = AsyncLock(client, "job", lease_s=600)
        task = asyncio.create_task(lock.acquire())
        await asyncio.wait_for(executed.wait(), 30)
        assert task.cancel()
        await asyncio.wait([task])
        assert await lock.acquire(1)

    asyncio.run(run())


def test_waiters_write_nothing_to_the_log(cluster):
    with Lock(cluster.client(1), "job", lease_s=600):
        waiter = candidate(cluster.client(1), "a", [])
        cluster.run(0.1)
        log = cluster.log(1)
        assert not waiter.wait_until_elected(3)
        assert cluster.log(1) == log


def test_restarted_candidate_waits_for_its_old_lease(cluster):
    client = cluster.client(1)
    token = candidate(client, "a", []).wait_until_elected(1)
    client.runtime.crash()
    restarted = candidate(cluster.client(1), "a", [])
    assert not restarted.wait_until_elected(1.5)
    assert restarted.wait_until_elected(1) > token


def test_flushall_ends_the_lead_and_the_next_token_is_higher(cluster):
    election = candidate(cluster.client(1), "a", [])
    token = election.wait_until_elected(1)
    cluster.execute(1, "FLUSHALL")
    assert election.wait_until_lost(1)
    assert election.wait_until_elected(1) > token


def test_campaign_outlasts_a_full_store_but_reports_a_wrong_key(cluster):
    async def reject():
        raise CommandError("OOM")

    client = cluster.client(1)
    intercept(client, "PXAT", reject)
    election = candidate(client, "a", [])
    assert election.wait_until_elected(5)
    election.close()
    cluster.execute(1, "RPUSH", "{job}.0", "x")
    with pytest.raises(CommandError, match="WRONGTYPE"):
        candidate(client, "a", []).wait_until_elected(5)


def test_sharded_keyspace_works_and_unsafe_ones_are_rejected():
    cluster = SimulatedCluster(3)
    client = cluster.client(1)
    client.execute("KEYSPACE", "CREATE", "wide", "REPLICATION", "raft", "SHARDS", 3)
    cluster.create_keyspace("loose", "quorum")
    cluster.create_keyspace("stale", consistency="eventual")
    with Lock(client, "wide:job", count=4, holder="a") as lock:
        assert lock.holders() == ["a"]
    client.execute("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    for name in ("loose:job", "stale:job", "job"):
        for call in (Lock(client, name).acquire, Election(client, name).start):
            with pytest.raises(ValueError, match="keyspace"):
                call()


def test_other_keys_keep_their_history(cluster):
    with Lock(cluster.client(1), "job"):
        cluster.execute(1, "SET", "a", 1)
    cluster.execute(1, "GET", "a")
    assert check_history(cluster.history("a")).valid
    with pytest.raises(UnsuitableHistory, match="a lease uses it"):
        cluster.history("{job}.0")


def test_misuse_is_rejected_at_once(cluster):
    client = cluster.client(1)
    closed = Election(client, "job")
    closed.close()
    for error, call in [
        (TypeError, lambda: Lock(cluster, "job")),
        (TypeError, lambda: Election(client, "job", 1.5)),
        (TypeError, lambda: AsyncElection(client, "job", on_lost=lose_reply)),
        (ValueError, lambda: Lock(client, "job", lease_s=float("nan"))),
        (TypeError, lambda: Election(client, "job", resign_on_error="no")),
        (ValueError, lambda: Lock(client, "job").acquire(-1)),
        (RuntimeError, Election(client, "job").wait_until_elected),
        (RuntimeError, candidate(client, "a", []).start),
        (RuntimeError, closed.start),
    ]:
        with pytest.raises(error):
            call()


@pytest.mark.slow
def test_lock_stops_counting_as_held_before_a_faster_clock_can_expire_it():
    cluster = SimulatedCluster(1)
    lock = Lock(cluster.client(1), "skewed", lease_s=2)
    lock.acquire()
    cluster.crash(1)
    cluster.run(1.7)
    assert lock.held
    cluster.run(0.1)
    assert not lock.held


def test_tasks_that_share_a_lock_take_turns(cluster):
    lock, tokens = AsyncLock(cluster.client(1), "job"), []

    async def work():
        async with lock:
            tokens.append(lock.token)
            await lock.holders()
            assert lock.token == tokens[-1]

    async def run():
        async with lock:
            with pytest.raises(RuntimeError, match="not reentrant"):
                await lock.acquire()
            cancelled, *others = (asyncio.create_task(work()) for _ in range(4))
            assert not await asyncio.create_task(lock.acquire(0.1))
            cancelled.cancel()
        await asyncio.gather(*others)
        with pytest.raises(NotHeldError):
            await lock.release()

    asyncio.run(run())
    assert len(set(tokens)) == 3


@pytest.mark.parametrize("kind", [Lease, Lock])
def test_waiter_competes_for_a_lock_that_changes_hands_quickly(cluster, kind):
    client, tokens = cluster.client(1), iter(range(1, 1000))
    execute, scripts = client.runtime.execute, []

    async def busy(*command, **options):
        """No read finds the lock free, but a second script arrives between two holders."""
        await execute("SET", "{job}.0", f"other {next(tokens)}", "EX", 10)
        if command[0] == "EVAL":
            scripts.append(command)
            if len(scripts) > 1:
                await execute("DEL", "{job}.0")
        return await execute(*command, **options)

    client.runtime.execute = busy
    assert kind(client, "job").acquire(2)


@pytest.mark.parametrize("has_standby", [False, True])
def test_token_grows_when_a_counter_ahead_of_the_clock_is_lost(cluster, has_standby):
    cluster.execute(1, "SET", "{job}.number", 4 * 10**15)
    client = cluster.client(1)
    successor = candidate(client, "a", [])
    token = successor.wait_until_elected(1)
    if has_standby:
        successor = candidate(cluster.client(1), "b", [])
        cluster.run(0.5)
        client.runtime.crash()
    cluster.execute(1, "FLUSHALL")
    cluster.run(1)
    assert successor.token > token


def test_interrupted_release_frees_the_lock(cluster):
    client = cluster.client(1)
    lock, execute = Lock(client, "job", lease_s=600), client.runtime.execute

    async def interrupt(*_, **__):
        client.runtime.execute = execute
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError), lock:
        client.runtime.execute = interrupt
    assert lock.acquire(1)


def test_durations_may_be_timedeltas(cluster):
    second = timedelta(seconds=1)
    with Election(cluster.client(1), "job", lease_s=second) as election:
        assert election.wait_until_elected(second)
        assert not Lock(cluster.client(1), "job", lease_s=second).acquire(second)


def test_callback_that_returns_a_coroutine_is_reported(cluster, caplog):
    with Election(cluster.client(1), "job", on_elected=lambda _: lose_reply()) as election:
        election.wait_until_elected(1)
    assert "is not awaited" in caplog.text


@pytest.mark.parametrize(("node", "text"), [(0, "0"), (("host", 7001), "host:7001")])
def test_node_id_names_a_candidate_a_holder_and_a_member(cluster, node, text):
    client = cluster.client(1)
    with Election(client, "a", node) as election, Lock(client, "b", holder=node) as lock:
        election.wait_until_elected(1)
        assert [election.leader().candidate] == lock.holders() == [text]
    with Group(client, "c", node) as group:
        assert (group.members, group.owns("k")) == ({text: None}, True)


@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_lead_membership_and_lock_outlast_a_reshard(mode):
    cluster = SimulatedCluster()
    client = cluster.client(1)
    client.execute("KEYSPACE", "CREATE", "k", "REPLICATION", mode)
    cluster.run(2)
    with (
        Election(client, "k:election", "a") as election,
        Group(client, "k:group", "a") as group,
        Lock(client, "k:lock") as lock,
    ):
        token = election.wait_until_elected(5)
        client.execute("KEYSPACE", "ALTER", "k", "SHARDS", 2)
        cluster.run(15)  # Longer than a lease.
        assert election.token == token > 0
        assert list(group.members) == ["a"]
        assert lock.held
        assert not Lock(cluster.client(2), "k:lock").acquire(0)


def test_thread_that_acquires_again_gets_an_error_only_after_a_lease_period(cluster):
    with Lock(cluster.client(1), "job", lease_s=1) as lock:
        began_s = cluster.now_s
        assert not lock.acquire(0.5)
        with pytest.raises(RuntimeError, match="not reentrant"):
            lock.acquire()
        assert cluster.now_s - began_s == pytest.approx(1, abs=0.01)
        assert lock.held
    assert lock.acquire(0)


def test_short_nested_attempts_get_the_error_a_lease_period_after_the_first(cluster):
    lock = Lock(cluster.client(1), "job", lease_s=1)
    for _ in range(2):
        with lock:
            cluster.run(1.5)
            assert not any(lock.acquire(0.3) for _ in range(3))
            for timeout_s in (0.3, 0):
                with pytest.raises(RuntimeError, match="not reentrant"):
                    lock.acquire(timeout_s)


def test_thread_whose_acquisition_was_released_waits_for_a_slow_holder(cluster):
    client = cluster.client(1)
    lock, runtime = Lock(client, "job", lease_s=1), client.runtime

    async def release_after(seconds):
        await runtime.sleep(seconds)
        await lock._release()

    async def slow_request():
        await lock._acquire_in_turn("another thread", math.inf)
        await release_after(2)

    lock.acquire()
    runtime.spawn(slow_request())
    runtime.spawn(release_after(0.5))
    began_s = cluster.now_s
    assert lock.acquire(5)
    assert cluster.now_s > began_s + 2.5


@pytest.mark.parametrize(("count", "reuses_object"), [(1, False), (1, True), (2, True)])
@pytest.mark.parametrize("timeout_s", [math.inf, 0])
def test_holders_that_acquire_again_at_once_let_a_waiter_in(cluster, count, reuses_object, timeout_s):
    client = cluster.client(1)

    async def hog(lock):
        while True:
            if not await lock._acquire_in_turn("a thread", timeout_s):
                continue
            await client.runtime.sleep(0.8)
            await lock._release()
            lock = lock if reuses_object else Lock(client, "job")

    for _ in range(count):
        client.runtime.spawn(hog(Lock(client, "job", count=count)))
    waiter = Lock(cluster.client(1), "job", count=count)
    for _ in range(2):
        cluster.run(0.5)
        assert waiter.acquire(0.9)
        waiter.release()


def test_busy_holder_does_not_pause_if_nobody_waits(cluster):
    lock = Lock(cluster.client(1), "job")
    for _ in range(15):
        began_s = cluster.now_s
        with lock:
            assert cluster.now_s < began_s + 0.1
            cluster.run(0.5)


def test_leader_whose_callback_fails_keeps_the_lead_only_on_request(cluster, caplog):
    with Election(
        cluster.client(1), "job", "a", on_elected=lambda _: 1 / 0, resign_on_error=False
    ) as election:
        assert election.wait_until_elected(1)
        assert not election.wait_until_lost(2)
    assert "ZeroDivisionError" in caplog.text


def test_leader_that_resigns_tries_once_a_second_until_another_takes_over(cluster):
    events = []
    callbacks = {"on_elected": lambda _: events.append("+a") or 1 / 0, "on_lost": lambda: events.append("-a")}
    with Election(cluster.client(1), "job", lease_s=600, **callbacks):
        cluster.run(2.5)
        candidate(cluster.client(1), "b", events)
        cluster.run(2)
    assert events == ["+a", "-a"] * 3 + ["+b"]


def test_holder_learns_of_its_loss_before_the_lease_expires_and_stays_lost(cluster):
    client = cluster.client(1)
    lock = Lock(client, "job", lease_s=2)
    assert lock.wait_until_lost()
    lock.acquire()
    assert not lock.wait_until_lost(timedelta(seconds=5))
    intercept(client, "DEL", lambda: client.runtime.sleep(1.25))
    assert lock.wait_until_lost(5)
    assert cluster.now_s < lock._valid_until_s
    with pytest.raises(TimeoutError):
        cluster.run_until(lambda: lock.held, 3)


def test_wait_for_the_loss_of_an_async_lock_ends_at_its_release(cluster):
    async def main():
        async with AsyncLock(cluster.client(1), "job") as lock:
            lost = asyncio.create_task(lock.wait_until_lost())
            assert not await lock.wait_until_lost(0.1)
            assert not lost.done()
        assert await lost

    asyncio.run(main())
