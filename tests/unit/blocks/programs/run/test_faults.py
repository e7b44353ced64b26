"""Which faults `inject_faults` draws, and how long they last."""

import asyncio
import re
import signal
import socket
import sys
import time
import uuid
from contextlib import suppress

import pytest
import redis
from tests.support.small_programs import run

from comity.blocks.programs.run import faults


def faults_of(seed, calls=1, seconds=3, timeout_s=600, **options):
    """Return the faults that strike a sleeper, and how long the calls take."""

    async def main(cluster):
        process, start_s = cluster.start(asyncio.sleep, 9999, name="it"), cluster.now_s
        for _ in range(calls):
            await cluster.inject_faults(seconds, **options)
        await asyncio.sleep(0.01)
        assert process.is_running
        return [text for _, text in cluster.faults() if text != "heal"], cluster.now_s - start_s

    return run(main, seed, timeout_s=timeout_s)


def lengths_s(texts):
    return [float(re.search(r"([\d.]+) s$", text)[1]) for text in texts]


def test_each_seed_draws_a_few_kinds_and_the_default_seeds_reach_all():
    swarms = []
    for seed in range(1, 21):
        texts, _ = faults_of(seed, seconds=8, longest_s=0.2)
        swarms.append(
            {re.sub(r" (it|for|\d).*", "", text.replace("power of node", "power of")) for text in texts}
        )
    assert max(map(len, swarms)) <= max(faults.SWARM_SIZES)
    assert set().union(*swarms) == {
        *("crash node", "restart node", "pause node"),
        *("kill", "pause", "cut off", "terminate", "cut the power of"),
    }


@pytest.fixture
def _always_long(monkeypatch):
    monkeypatch.setattr(faults, "LONG_SHARE", 1)


@pytest.mark.usefixtures("_always_long")
@pytest.mark.parametrize("kind", ["pause", "cut-off", "node-crash", "power-loss"])
def test_short_calls_wait_for_one_long_fault_within_the_timeout(kind):
    texts, took_s = faults_of(1, calls=4, timeout_s=300, kinds=[kind])
    assert [each for each in lengths_s(texts) if each > 3] == [70]
    assert 70 < took_s < 90


@pytest.mark.usefixtures("_always_long")
@pytest.mark.parametrize(("options", "most_s"), [({"timeout_s": 200}, 3), ({"longest_s": 0.5}, 0.5)])
def test_long_fault_that_does_not_fit_is_left_out(options, most_s):
    texts, took_s = faults_of(1, calls=4, kinds=["pause", "kill"], **options)
    assert max(lengths_s(texts)) <= most_s
    assert took_s == pytest.approx(12, abs=0.1)


def test_process_may_answer_an_injected_sigterm_with_any_exit_status():
    def service():
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        time.sleep(99)

    async def main(cluster):
        cluster.start(service)
        await cluster.inject_faults(2, kinds=["terminate"])
        return cluster.faults()

    assert "terminate service" in str(run(main))


@pytest.mark.parametrize("is_async", [False, True])
def test_pause_holds_a_process_before_its_send_and_the_report_says_so(is_async):
    gaps_s = []

    def on_thread():
        with socket.create_connection(("node1", 6379)) as connection:
            while True:
                start_s = time.monotonic()
                connection.sendall(b"PING\r\n")
                connection.recv(len(b"+PONG\r\n"), socket.MSG_WAITALL)
                gaps_s.append(time.monotonic() - start_s)
                time.sleep(0.05)

    async def in_task():
        reader, writer = await asyncio.open_connection("node1", 6379)
        while True:
            start_s = time.monotonic()
            writer.write(b"PING\r\n")
            await reader.readline()
            gaps_s.append(time.monotonic() - start_s)
            await asyncio.sleep(0.05)

    async def main(cluster):
        cluster.start(in_task if is_async else on_thread)
        await cluster.inject_faults(6, kinds=["pause"], longest_s=0.2)
        return cluster.faults()

    assert "for 0.2 s (before a send)" in str(run(main))
    assert max(gaps_s) > 0.2


def test_default_seeds_of_a_short_call_outlast_a_lock_of_a_minute():
    def holder(store):
        while True:
            with suppress(redis.RedisError):
                return store.get("lock")
            time.sleep(0.5)

    def work(url, losses):
        store = redis.Redis.from_url(url)
        while True:
            with suppress(redis.RedisError):
                if store.set("lock", name := str(uuid.uuid4()), nx=True, ex=60):
                    time.sleep(0.2)
                    if holder(store) != name.encode():
                        losses.append(name)
                    store.delete("lock")
            time.sleep(0.2)

    async def main(cluster):
        losses = []
        cluster.start(work, cluster.url(), losses)
        await cluster.inject_faults(5)
        await asyncio.sleep(1)
        return losses

    assert any(run(main, seed) for seed in range(1, 21))


def test_long_calls_leave_time_to_recover_in_some_seeds_and_none_in_others():
    options = {"seconds": 40, "kinds": ["cut-off"], "longest_s": 0.2}
    counts = [len(faults_of(seed, **options)[0]) for seed in range(1, 9)]
    assert min(counts) < 10 < 30 < max(counts)


def test_single_loss_waits_for_a_slow_poller_and_ends_with_the_call(monkeypatch):
    monkeypatch.setattr(faults, "SINGLE_LOSS_SHARE", 1)
    polls = []

    def poll():
        while True:
            replies = []
            for _ in range(20):
                with socket.create_connection(("node1", 6379)) as connection, suppress(ConnectionError):
                    connection.sendall(b"PING\r\n")
                    replies.append(connection.recv(99))
            polls.append(len(replies))
            time.sleep(5)

    async def main(cluster):
        cluster.start(poll)
        await cluster.inject_faults(9, kinds=["lost-reply"], longest_s=0.01)
        await asyncio.sleep(3)

    run(main)
    assert polls == [20, 19, 20]
