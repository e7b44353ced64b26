"""Waiters for one lock on a simulated cluster, some of which time out, are cancelled or crash.

The checks use only what a program sees: who gets the lock, when, and how many requests the wait takes.
"""

import asyncio
import itertools
import random

from comity.blocks import AsyncElection, AsyncLock, SimulatedCluster
from comity.client.leases import AsyncLease

LEASE_S = 4.0
QUIET_S = 2 * LEASE_S
"""How long the first holder keeps the lock while all others wait."""
BRIEF_S = 1.3
"""How long any number of crashed waiters may delay the next one."""
FATES = ("holds", "holds", "holds", "holds", "times out", "is cancelled", "crashes", "crashes as holder")


class Contender:
    """A `Lock`, `Lease` or `Election` with a simulated process of its own."""

    def __init__(self, run, fate):
        self.fate, self.requests = fate, 0
        client = run.cluster.client(run.node)
        self.runtime, execute = client.runtime, client.runtime.execute

        async def counted(*command, **options):
            self.requests += 1
            if self.has_crashed:
                await asyncio.Event().wait()
            return await execute(*command, **options)

        self.runtime.execute, self.has_crashed = counted, False
        self.part = run.rng.choice((AsyncLock, AsyncLease, AsyncElection))(client, run.name, lease_s=LEASE_S)

    async def acquire(self, timeout_s=None):
        """Return the token, or 0."""
        if not isinstance(self.part, AsyncElection):
            return await self.part.acquire(timeout_s) and self.part.number
        await self.part.start()
        token = 0
        try:
            token = await self.part.wait_until_elected(timeout_s)
        finally:
            if not (token or self.has_crashed):
                await self.part.close()
        return token

    async def release(self):
        await (self.part.close() if isinstance(self.part, AsyncElection) else self.part.release())


class QueueRun:
    """One seed. `check` raises `AssertionError` with the first violation."""

    def __init__(self, seed):
        self.rng, self.cluster = random.Random(seed), SimulatedCluster(seed=seed)
        self.node, self.name = self.rng.choice((1, 2, 3)), self.rng.choice(("job", "wide:job"))
        self.grants = []
        """For each holder: the contender, its token, and when it got and began to release the lock."""

    def check(self):
        """Return the time of each hand-over that no crash has delayed, in writes."""
        self.cluster.execute(1, "KEYSPACE", "CREATE", "wide", "REPLICATION", "raft", "SHARDS", 2)
        return self.cluster.run_async(self.main())

    async def main(self):
        rng, first = self.rng, Contender(self, "holds")
        token, write_s = await first.acquire(), await self.time_of_write_s(first)
        waiters = [Contender(self, rng.choice(FATES)) for _ in range(rng.randint(4, 9))]
        waiters.append(Contender(self, "holds"))
        tasks = []
        for waiter in waiters:
            tasks.append(asyncio.create_task(self.contend(waiter)))
            await asyncio.sleep(0.1)
        before = [each.requests for each in waiters]
        await asyncio.sleep(QUIET_S)
        for waiter, task, requests in zip(waiters, tasks, before, strict=True):
            assert waiter.requests - requests <= 6 * QUIET_S / LEASE_S, "a waiter polls"
            waiter.has_crashed = waiter.fate == "crashes"
            if waiter.fate == "is cancelled":
                task.cancel()
        await asyncio.sleep(0.1)
        self.grants.append((first, token, 0, self.cluster.now_s))
        await first.release()
        await asyncio.wait([task for each, task in zip(waiters, tasks, strict=True) if not each.has_crashed])
        return self.check_grants([first, *waiters], write_s)

    async def time_of_write_s(self, contender):
        began_s = self.cluster.now_s
        for _ in range(30):
            await contender.runtime.execute("SET", self.name.replace("job", "{job}.probe"), 1)
        return (self.cluster.now_s - began_s) / 30

    async def contend(self, waiter):
        token = await waiter.acquire(self.rng.uniform(0, QUIET_S / 2) if waiter.fate == "times out" else None)
        if token:
            granted_s = self.cluster.now_s
            await asyncio.sleep(self.rng.choice((0, 0.05, 0.7)))
            self.grants.append((waiter, token, granted_s, self.cluster.now_s))
            waiter.has_crashed = waiter.fate == "crashes as holder"
            if not waiter.has_crashed:
                await waiter.release()

    def check_grants(self, arrivals, write_s):
        expected = [each for each in arrivals if each.fate in ("holds", "crashes as holder")]
        assert [grant[0] for grant in self.grants] == expected, "the waiters are not served in order"
        delays = []
        for (old, old_token, _, ended_s), (new, token, granted_s, _) in itertools.pairwise(self.grants):
            assert token > old_token, "a token has not grown"
            assert granted_s > ended_s, "two holders"
            between = arrivals[arrivals.index(old) + 1 : arrivals.index(new)]
            allowed_s = BRIEF_S * any(each.has_crashed for each in between) + LEASE_S * old.has_crashed
            assert granted_s - ended_s < allowed_s + 10 * write_s, "the lock stays free"
            if not allowed_s:
                delays.append((granted_s - ended_s) / write_s)
        return delays
