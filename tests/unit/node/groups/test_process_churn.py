"""Processes come and go while their backend calls fail, and the survivors keep nothing of the others."""

import heapq
import itertools
import random
from functools import partial
from types import SimpleNamespace

import pytest

from comity.node.groups.processes import rows
from comity.node.groups.processes.exchange import RETRY_NS, Exchange
from comity.node.groups.processes.logs import RETENTION_NS
from comity.protocols.engine.contract import EngineError
from comity.replica import NEVER
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.units import MILLISECOND_NS, SECOND_NS

KEYS = SimpleNamespace(space="keys", options={"url": "simulated"})


class World:
    """A backend in virtual time. A call that has failed may have been executed, or be executed later."""

    def __init__(self, rng):
        self.rng, self.engine, self.rows = rng, SimulatedEngine(), rows.MessageRows(KEYS.space)
        self.engine.fence(self.rows._space)
        self.now_ns, self.failure_chance, self.processes = 0, 0, []
        self._events, self._numbers = [], itertools.count()

    @property
    def running(self):
        return [each for each in self.processes if each.is_alive and not each.exchange.has_ended]

    def at(self, time_ns, action):
        heapq.heappush(self._events, (time_ns, next(self._numbers), action))

    def run(self, duration_ns):
        end_ns = self.now_ns + duration_ns
        while self._events and self._events[0][0] <= end_ns:
            self.now_ns, _, action = heapq.heappop(self._events)
            action()
        self.now_ns = end_ns

    def call(self, call, done, failed):
        rng, results = self.rng, []
        most_ns = RETRY_NS if self.failure_chance else MILLISECOND_NS
        executed_ns, answered_ns = sorted(self.now_ns + rng.randrange(most_ns) for _ in range(2))
        if fails := rng.random() < self.failure_chance:
            executed_ns = rng.choice(
                (executed_ns, answered_ns + rng.randrange(RETRY_NS, 2 * RETRY_NS), NEVER)
            )
        self.at(executed_ns, lambda: results.append(call(self.engine)))
        self.at(answered_ns, lambda: failed(EngineError("the connection broke")) if fails else done(*results))


class Process:
    """The context, the timer and the contents of one `Exchange`."""

    is_listening = False

    def __init__(self, world):
        self.world, self.random_bytes, self.timers = world, world.rng.randbytes, self
        self.is_alive, self.deadline_ns, self.queued, self.received = True, NEVER, [], []
        self.exchange = Exchange(self, KEYS, rows.Process("host", "redis", "version"), self)
        self.exchange.start()

    @property
    def id(self):
        return self.exchange._writer.id

    @property
    def now_ns(self):
        return self.world.now_ns

    @property
    def has_messages(self):
        return bool(self.queued)

    def call_engine(self, url, call, done, failed):
        self.world.call(call, partial(self._if_alive, done), partial(self._if_alive, failed))

    def _if_alive(self, action, *arguments):
        if self.is_alive:
            action(*arguments)

    def register(self, timer, on_due):
        self._on_due = on_due
        return self

    def set(self, deadline_ns):
        self.deadline_ns = deadline_ns
        self.world.at(deadline_ns, lambda: self.deadline_ns == deadline_ns and self._if_alive(self._on_due))

    def advance(self, deadline_ns):
        self.set(min(deadline_ns, self.deadline_ns))

    def take_batch(self, until_ns, *, with_state):
        return self.queued.pop(0) if self.queued else b""

    def discard(self, until_ns):
        self.queued.clear()

    def on_batch(self, sender, batch):
        assert batch not in self.received
        self.received.append(batch)

    def _ignore(self, *arguments, **fields):
        pass

    log_event = on_gap = on_batch_lost = on_batches_undone = on_round_ended = _ignore


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_survivors_of_churn_and_failed_calls_know_exactly_each_other(seed):
    rng = random.Random(seed)
    world, leavers = World(rng), []
    world.processes.append(Process(world))
    for number in range(80):
        world.failure_chance = rng.choice((0, 0.3, 0.5))
        first, *others = world.running
        if len(others) < rng.randint(1, 4):
            world.processes.append(Process(world))
        elif rng.random() < 0.3:
            rng.choice(others).is_alive = False
        else:
            leavers.append(rng.choice(others))
            leavers[-1].exchange.leave()
        rng.choice([each for each in world.running if each not in leavers]).queued.append(b"%d" % number)
        world.run(rng.randrange(2 * SECOND_NS))
    world.failure_chance = 0
    world.processes.append(Process(world))
    world.run(RETENTION_NS + 15 * SECOND_NS)

    assert not set(leavers) & set(world.running)
    ids = {each.id for each in world.running}
    assert world.rows.poll(b"", {}, world.engine).logs.keys() == ids
    for each in world.running:
        assert each.exchange.others.keys() == each.exchange._readers.keys() == ids - {each.id}
    first.queued.append(b"last")
    world.run(SECOND_NS)
    assert all(each.received[-1] == b"last" for each in world.running if each is not first)
