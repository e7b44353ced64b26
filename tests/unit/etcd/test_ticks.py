"""The ticks of fronts on a real map, in virtual time: when leases end, and how a deletion waits."""

import asyncio
import heapq
import itertools
import random
import types
from types import SimpleNamespace

import pytest
import redis
from tests.support.revisioned_map import MANY, Map

from comity.etcd import errors, ticks

pytestmark = pytest.mark.slow


@types.coroutine
def sleep(duration_s):
    yield duration_s


class World:
    """Runs coroutines, and is the link of each front. A message takes `delay_s()`."""

    key = b"m"

    def __init__(self, monkeypatch, delay_s):
        self.map, self.now_s, self.delay_s = Map(), 0.0, delay_s
        self.renewals = self.writes = self
        self._start_ms = self.map.log.now_ms
        monkeypatch.setattr(ticks, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(ticks, "asyncio", SimpleNamespace(sleep=sleep, Event=asyncio.Event))

    async def read(self, *words):
        await sleep(self.delay_s())
        reply = self.map.run(*(b"%d" % each if isinstance(each, int) else each for each in words))
        await sleep(self.delay_s())
        if isinstance(reply, str):
            raise errors.translate(redis.ResponseError(reply))
        return reply

    async def submit(self, words, *_):
        return await self.read(*words)

    def run(self, main, *others):
        """Return the result of `main`."""
        order = itertools.count()
        due = [(self.now_s, next(order), each) for each in (main, *others)]
        while True:
            self.now_s, _, task = heapq.heappop(due)
            self.map.log.now_ms = self._start_ms + int(1000 * self.now_s)
            try:
                heapq.heappush(due, (self.now_s + task.send(None), next(order), task))
            except StopIteration as end:
                if task is main:
                    return end.value

    def clocks(self, count):
        return [ticks.Ticker(self).run_clock() for _ in range(count)]

    async def lifetime_s(self, ttl_s):
        """Grant a lease, and return how long it lasts."""
        lease, began_s = self.map(f"GRANT {ttl_s}")[1], self.now_s
        await sleep(ttl_s - 0.001)
        while self.map(f"LEASE {lease}")[2]:
            await sleep(0.05)
        return self.now_s - began_s


@pytest.mark.parametrize(("fronts", "delay_s"), [(3, 0.02), (1, 0.1)])
def test_round_trips_do_not_lengthen_a_lease(monkeypatch, fronts, delay_s):
    world = World(monkeypatch, lambda: delay_s)
    assert 60 <= world.run(world.lifetime_s(60), *world.clocks(fronts)) <= 61


@pytest.mark.ci_cases("0", "1", "2")
@pytest.mark.parametrize("seed", range(6))
def test_no_lease_ends_early_when_fronts_and_messages_stall(monkeypatch, seed):
    rng = random.Random(seed)
    world = World(monkeypatch, lambda: rng.uniform(0, rng.choice([0.01, 0.01, 0.01, 0.1, 0.9])))
    world.map("GRANT 100000")
    lifetimes_s = []

    async def hold_leases():
        while len(lifetimes_s) < 200:
            await sleep(rng.random())
            lifetimes_s.append(await world.lifetime_s(2))

    world.run(hold_leases(), *(hold_leases() for _ in range(9)), *world.clocks(1 + seed % 3))
    assert min(lifetimes_s) >= 2


def test_large_deletion_waits_for_a_long_sweep(monkeypatch):
    world = World(monkeypatch, lambda: 0.1)
    world.map.fill(MANY, prefix=b"a")
    world.map.fill(MANY, prefix=b"b")
    world.map("DELETE a PREFIX")

    async def sweep_late():
        await sleep(30)
        world.map.sweep()

    deletion = ticks.Ticker(world).write_deletion((b"REV.DELETE", b"m", b"b", b"PREFIX"))
    assert world.run(deletion, sweep_late())[1] == MANY
