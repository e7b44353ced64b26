"""Under seeded faults, the clients double no write, and the locks never have two fenced holders.

The checks use only what the programs were told, and what the keys contain at the end.
"""

import asyncio
import gc
import inspect
import itertools
import random
import threading
import time
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from comity import AsyncClient, Client
from comity.blocks import AsyncLock, Lock, SimulatedCluster
from comity.client import leases
from comity.client.call import Call
from comity.client.errors import NotDoneError, UnknownOutcomeError
from comity.pooling.blocking import run_blocking

pytestmark = pytest.mark.slow

FAULTS_S = 12
LEASE_S = 1
"""Short, so that many pauses and cuts outlast it."""
EARLY_S = 0.1
"""How long `held` may be true of a replaced holder. The nodes' clocks differ by up to 0.2 s, of which a lock
allows for a tenth of its lease. The checks of fenced writes have no such allowance.
"""
ALLOWED_COPIES = {"done": (1,), "not done": (0,), "fenced off": (0,), "unknown": (0, 1), "no answer": (0, 1)}


class Ledger:
    """Gives each write a name, and records what its caller was told."""

    def __init__(self):
        self.outcomes = {}

    async def attempt(self, write):
        name = str(len(self.outcomes))
        self.outcomes[name] = "no answer"  # This remains if the caller is killed.
        try:
            outcome = "done" if await result_of(write(name)) else "fenced off"
        except NotDoneError:
            outcome = "not done"
        except UnknownOutcomeError:
            outcome = "unknown"
        self.outcomes[name] = outcome
        return outcome == "done"

    def mismatches(self, stored):
        copies = Counter(stored)
        assert copies.keys() <= self.outcomes.keys()
        return [
            (name, outcome, copies[name])
            for name, outcome in self.outcomes.items()
            if copies[name] not in ALLOWED_COPIES[outcome]
        ]


async def result_of(returned):
    """Finish a call of either form. That of a synchronous one has already ended."""
    return await returned if inspect.isawaitable(returned) else returned


class Program:
    """Two processes append to lists, and three take turns to extend a fenced value.

    A subclass has the processes `appender` and `holder`, and `sleep`, `call_later`, `read` and `write`.
    """

    def __init__(self, seed, reached, longest_s=FAULTS_S):
        self.longest_s = longest_s
        self.cluster, self.reached = SimulatedCluster(seed=seed), reached
        self.appends, self.fenced_writes = Ledger(), Ledger()
        self.locks, self.tokens, self.overlaps = [], [], []
        self.is_stopping = False

    async def idle(self, most_s):
        await result_of(self.sleep(random.uniform(0, most_s)))

    async def append(self, client):
        def write(name):
            if (form := random.choice(["commands", "transaction", "script"])) == "script":
                return client.eval("redis.call('RPUSH', KEYS[1], ARGV[1]) return 1", 1, "list", name)
            if form == "commands":
                return client.rpush("list", name)
            return client.pipeline().rpush("list", name).incr("transactions").execute()

        while not self.is_stopping:
            await self.appends.attempt(write)
            await self.idle(0.3)

    async def hold(self, client, lock):
        self.locks.append(lock)
        while not self.is_stopping:
            if not await result_of(lock.acquire(timeout_s=1)):
                continue
            self.tokens.append(lock.token)
            if lock.held:
                others = {each: each.token for each in self.locks if each.held and each is not lock}
                if others:
                    self.call_later(EARLY_S, self.note_overlaps, others)
            with suppress(redis.ConnectionError, redis.TimeoutError):
                await self.extend(client, lock.token)
            self.reached["lost lock"] += not lock.held
            with suppress(leases.NotHeldError, redis.ConnectionError, redis.TimeoutError):
                await result_of(lock.release())
            await self.idle(0.3)

    def note_overlaps(self, others):
        self.overlaps += [token for lock, token in others.items() if lock.held and lock.token == token]

    async def extend(self, client, token):
        """Read, wait and write back, which loses an update if another holder gets in between."""
        value = (await result_of(self.read(client, "fenced", token)) or b"").decode()
        await self.idle(LEASE_S)
        await self.fenced_writes.attempt(
            lambda name: self.write(client, "fenced", f"{value} {token}:{name}", token)
        )

    async def main(self):
        cluster = self.cluster
        works = [self.appender] * 2 + [self.holder] * 3
        processes = [cluster.start(work, cluster.url(1 + at % 3)) for at, work in enumerate(works)]
        await cluster.inject_faults(2, kinds=["lost-reply"])  # Among all kinds, few writes lose their reply.
        await cluster.inject_faults(FAULTS_S, longest_s=self.longest_s)
        self.is_stopping = True
        await asyncio.gather(*processes)
        async with AsyncClient.from_url(cluster.url(), decode_responses=True) as client:
            return await client.lrange("list", 0, -1), await client.hget("fenced", "value") or ""

    def violations(self):
        """Run, and return the evidence against each rule that was broken."""
        appended, value = self.cluster.run_async(self.main())
        entries = [each.split(":") for each in value.split()]
        tokens = [int(token) for token, _ in entries]
        self.reached.update(f"append {each}" for each in self.appends.outcomes.values())
        self.reached.update(f"fenced write {each}" for each in self.fenced_writes.outcomes.values())
        self.reached["lost reply"] += sum("lose a reply" in str(each) for each in self.cluster.faults())
        evidence = {
            "appends": self.appends.mismatches(appended),
            "fenced writes": self.fenced_writes.mismatches(name for _, name in entries),
            "token order": [pair for pair in itertools.pairwise(tokens) if pair[0] >= pair[1]],
            "shared tokens": [token for token, count in Counter(self.tokens).items() if count > 1],
            "two holders": self.overlaps,
        }
        return {rule: found for rule, found in evidence.items() if found}


class OnAsyncio(Program):
    sleep, read, write = map(staticmethod, (asyncio.sleep, leases.async_read, leases.async_write))

    def call_later(self, delay_s, *call):
        asyncio.get_running_loop().call_later(delay_s, *call)

    async def appender(self, url):
        async with AsyncClient.from_url(url) as client:
            await self.append(client)

    async def holder(self, url):
        async with AsyncClient.from_url(url) as client:
            await self.hold(client, AsyncLock(client, "lock", lease_s=LEASE_S))


class OnThreads(Program):
    sleep, read, write = map(staticmethod, (time.sleep, leases.read, leases.write))

    def call_later(self, delay_s, function, *args):
        threading.Timer(delay_s, function, args).start()

    def appender(self, url):
        with Client.from_url(url) as client, ThreadPoolExecutor() as pool:
            list(pool.map(run_blocking, [self.append(client), self.append(client)]))

    def holder(self, url):
        with Client.from_url(url) as client:
            run_blocking(self.hold(client, Lock(client, "lock", lease_s=LEASE_S)))


@pytest.fixture(params=[OnAsyncio, OnThreads], ids=["asyncio", "threads"])
def program(request):
    return request.param


@pytest.fixture
def reached(monkeypatch):
    """Counts of the situations that the runs have reached."""
    counts, commands_to_send = Counter(), Call.commands_to_send

    def counting(call, numbers):
        counts["retry of a write in doubt"] += call.outcome_unknown
        return commands_to_send(call, numbers)

    monkeypatch.setattr(Call, "commands_to_send", counting)
    return counts


USUAL = [
    "lost reply",
    "retry of a write in doubt",
    "lost lock",
    "fenced write fenced off",
    "fenced write done",
]
RARE = ["append not done", "append unknown", "append no answer", "fenced write unknown"]


@pytest.mark.parametrize(
    ("seeds", "situations"),
    [
        pytest.param(2, USUAL, id="few"),
        pytest.param(200, USUAL + RARE, id="many", marks=pytest.mark.soak),
    ],
)
def test_faults_double_no_write_and_admit_no_second_holder(program, seeds, situations, reached):
    """More seeds follow until every situation has been reached."""
    for seed in range(1, seeds + 20):
        longest_s = FAULTS_S if seed < 10 else 330  # A long fault multiplies the cost of its seed.
        assert program(seed, reached, longest_s).violations() == {}, f"seed {seed}"
        if seed >= seeds and all(reached[each] for each in situations):
            break
    print(f"{seed} seeds: {dict(reached)}")
    assert [each for each in situations if not reached[each]] == []


def test_cluster_that_has_run_scripts_on_a_list_is_freed(monkeypatch):
    monkeypatch.setitem(globals(), "FAULTS_S", 4)
    run = OnThreads(1, Counter())
    assert run.violations() == {}
    cluster = weakref.ref(run.cluster._cluster)
    del run
    any(not gc.collect() for _ in range(6))  # A cycle that cannot be cleared counts in every collection.
    assert cluster() is None


def evidence_against(rule, program):
    for seed in range(1, 11):
        yield from program(seed, Counter()).violations().get(rule, [])


def test_seeds_catch_a_retry_with_a_new_sequence_number(program, monkeypatch):
    commands_to_send = Call.commands_to_send

    def renumbering(call, numbers):
        call._args = []
        return commands_to_send(call, numbers)

    monkeypatch.setattr(Call, "commands_to_send", renumbering)
    assert any(copies > 1 for _, _, copies in evidence_against("appends", program))


def test_seeds_catch_a_write_that_ignores_its_fence(program, monkeypatch):
    assert "then return 0 end" in leases.WRITE
    monkeypatch.setattr(leases, "WRITE", leases.WRITE.replace("then return 0 end", "then end"))
    assert ("done", 0) in (each[1:] for each in evidence_against("fenced writes", program))


def test_seeds_catch_a_lock_that_is_granted_while_it_is_held(program, monkeypatch):
    assert "if slot then" in leases.ACQUIRE
    mutant = leases.ACQUIRE.replace("if slot then", "slot = KEYS[3] if slot then")
    monkeypatch.setattr(leases, "ACQUIRE", mutant)
    assert any(evidence_against("two holders", program))
