"""Under seeded faults, `AsyncClient` doubles no write, and `AsyncLock` never has two fenced holders.

The checks use only what the programs were told, and what the keys contain at the end.
"""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import suppress

import pytest
import redis

from comity import AsyncClient
from comity.blocks import AsyncLock, SimulatedCluster
from comity.client import leases
from comity.client.call import Call
from comity.client.errors import NotDoneError, UnknownOutcomeError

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
            outcome = "done" if await write(name) else "fenced off"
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


class Program:
    """Two processes append to lists, and three take turns to extend a fenced value."""

    def __init__(self, seed, reached):
        self.cluster, self.reached = SimulatedCluster(seed=seed), reached
        self.appends, self.fenced_writes = Ledger(), Ledger()
        self.locks, self.tokens, self.overlaps = [], [], []
        self.is_stopping = False

    async def append(self, url):
        async def write(name):
            if (form := random.choice(["commands", "transaction", "script"])) == "script":
                script = "redis.call('RPUSH', KEYS[1], ARGV[1]) return 1"
                return await client.eval(script, 1, "list", name)
            if form == "commands":
                return await client.rpush("list", name)
            return await client.pipeline().rpush("list", name).incr("transactions").execute()

        async with AsyncClient.from_url(url) as client:
            while not self.is_stopping:
                await self.appends.attempt(write)
                await asyncio.sleep(random.uniform(0, 0.3))

    async def hold(self, url):
        async with AsyncClient.from_url(url) as client:
            self.locks.append(lock := AsyncLock(client, "lock", lease_s=LEASE_S))
            while not self.is_stopping:
                if not await lock.acquire(timeout_s=1):
                    continue
                self.tokens.append(lock.token)
                if lock.held:
                    others = {each: each.token for each in self.locks if each.held and each is not lock}
                    if others:
                        asyncio.get_running_loop().call_later(EARLY_S, self.note_overlaps, others)
                with suppress(redis.ConnectionError, redis.TimeoutError):
                    await self.extend(client, lock.token)
                self.reached["lost lock"] += not lock.held
                with suppress(leases.NotHeldError, redis.ConnectionError, redis.TimeoutError):
                    await lock.release()
                await asyncio.sleep(random.uniform(0, 0.3))

    def note_overlaps(self, others):
        self.overlaps += [token for lock, token in others.items() if lock.held and lock.token == token]

    async def extend(self, client, token):
        """Read, wait and write back, which loses an update if another holder gets in between."""
        value = (await leases.async_read(client, "fenced", token) or b"").decode()
        await asyncio.sleep(random.uniform(0, LEASE_S))
        await self.fenced_writes.attempt(
            lambda name: leases.async_write(client, "fenced", f"{value} {token}:{name}", token)
        )

    async def main(self):
        cluster = self.cluster
        works = [self.append] * 2 + [self.hold] * 3
        processes = [cluster.start(work, cluster.url(1 + at % 3)) for at, work in enumerate(works)]
        await cluster.inject_faults(2, kinds=["lost-reply"])  # Among all kinds, few writes lose their reply.
        await cluster.inject_faults(FAULTS_S)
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
        pytest.param((10, 13, 20), USUAL, id="few"),
        pytest.param(range(1, 201), USUAL + RARE, id="many", marks=pytest.mark.soak),
    ],
)
def test_faults_double_no_write_and_admit_no_second_holder(seeds, situations, reached):
    assert {seed: found for seed in seeds if (found := Program(seed, reached).violations())} == {}
    print(dict(reached))
    assert [each for each in situations if not reached[each]] == []


def first_violations():
    return next(filter(None, (Program(seed, Counter()).violations() for seed in range(1, 11))), {})


def test_seeds_catch_a_retry_with_a_new_sequence_number(monkeypatch):
    commands_to_send = Call.commands_to_send

    def renumbering(call, numbers):
        call._args = []
        return commands_to_send(call, numbers)

    monkeypatch.setattr(Call, "commands_to_send", renumbering)
    assert any(copies > 1 for _, _, copies in first_violations().get("appends", []))


def test_seeds_catch_a_write_that_ignores_its_fence(monkeypatch):
    assert "then return 0 end" in leases.WRITE
    monkeypatch.setattr(leases, "WRITE", leases.WRITE.replace("then return 0 end", "then end"))
    assert ("done", 0) in [each[1:] for each in first_violations().get("fenced writes", [])]


def test_seeds_catch_a_lock_that_is_granted_while_it_is_held(monkeypatch):
    assert "if not free then" in leases.ACQUIRE
    mutant = leases.ACQUIRE.replace("if not free then", "free = KEYS[2] if not free then")
    monkeypatch.setattr(leases, "ACQUIRE", mutant)
    assert "two holders" in first_violations()
