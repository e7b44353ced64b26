"""Disposable processes in memory that share one simulated backend, and come and go."""

from collections import Counter
from functools import partial

from msgspec.structs import replace
from tests.support.memory_cluster import MILLISECOND_NS, Cluster
from tests.support.replies import parse_replies, parse_reply

from comity.formats.versions import FLOOR
from comity.keyspaces import catalogue
from comity.keyspaces.backends import shared
from comity.keyspaces.backends.datasets import MESSAGES_PREFIX
from comity.keyspaces.backends.descriptions import join_shared
from comity.node.groups.processes.rows import PARTS
from comity.protocols import load
from comity.protocols.engine.contract import EngineError, Unavailable
from comity.simulator.runtime.external_backend import (
    ABILITIES,
    POSTGRESQL,
    URL,
    SimulatedEngine,
    execute_call,
)

STEP_MS = 10
FAULTS = ("refused", "lost", "unanswered", "late", "slow")


class Process(Cluster):
    """One process. `fault` returns what happens to its next call: one of `FAULTS`, or ""."""

    def __init__(self, world, name):
        self.world, self.name, self.fault, self.closed = world, name, lambda: "", set()
        self.own_engine = None
        """Takes the place of the world's engine."""
        super().__init__(1)
        self.host = self.hosts[1]
        self.exchange = self.host.pubsub.shared.exchange

    def configured(self, config):
        first = catalogue.encode(shared.catalogue_of(self.world.spaces, URL, 1, load()))
        return replace(config, backend_catalogue=first, entropy=self.name.encode(), host_name=self.name)

    def turned(self, node, turn):
        self.closed.update(turn.close)

    def call_backend(self, node, call):
        world, fault = self.world, self.fault()
        world.calls[fault] += 1
        if fault in ("", "slow", "unanswered"):
            then, result = execute_call(self.own_engine or world.engine, call)
        if fault == "":
            then(result)
        elif fault == "slow":
            world.later(200, partial(self._complete, then, result))
        elif fault == "refused":
            call.failed(Unavailable("connection refused"))
        else:
            call.failed(EngineError("the connection broke"))
        if fault == "late":
            world.later(100 * (world.calls[fault] % 6), partial(execute_call, world.engine, call))

    def _complete(self, then, result):
        if self in self.world.running:
            self.host.set_time(self.now_ns, self.wall_ms)
            then(result)
            self.turn(1)

    def ask(self, *words):
        return parse_reply(self.call(1, words))

    def client(self, *commands):
        return Client(self, commands)


class Client:
    """A connection that has sent some commands."""

    def __init__(self, process, commands):
        self.process, self.number, self._replies = process, process.connect(1), []
        process.send(1, self.number, *commands)

    @property
    def replies(self):
        self._replies += parse_replies(self.process.received(1, self.number))
        return self._replies

    @property
    def messages(self):
        return [each[-1] for each in self.replies if each[0].endswith(b"message")]

    @property
    def is_closed(self):
        return self.number in self.process.closed


class SharedProcesses:
    """Two databases in one format, and their processes. To kill one, remove it from `running`."""

    def __init__(self, kind=POSTGRESQL, version=FLOOR):
        self.engine, self.running, self.calls = SimulatedEngine(), [], Counter()
        self.engine.abilities = ABILITIES[kind]
        names = [shared.space_name("test", database) for database in range(2)]
        self.spaces = {
            name: join_shared(self.engine, name, "test", at, version) for at, name in enumerate(names)
        }
        self.now_ms, self._started, self._delayed = 0, 0, []

    @property
    def rows(self):
        return self.engine.rows.get(MESSAGES_PREFIX + next(iter(self.spaces)), {})

    @property
    def log(self):
        """The contents of all logs."""
        return b"".join(row.value for place, row in self.rows.items() if place.startswith(PARTS))

    def start(self, count=1):
        """Start processes at the same moment, and return them when they would open their ports."""
        new = [Process(self, f"host{self._started + each}") for each in range(count)]
        self._started += count
        self.running += new
        self.wait(lambda: all(each.host.health()[0] and not each.exchange.is_greeting for each in new), 2200)
        return new

    def stop(self, process):
        process.host.set_time(process.now_ns, process.wall_ms)
        process.host.stop()
        process.turn(1)
        self.wait(lambda: process.host.stopped)
        self.running.remove(process)

    def pause(self, process, milliseconds):
        """Let time pass while one process does nothing."""
        self.running.remove(process)
        self.run(milliseconds)
        process.now_ns += milliseconds * MILLISECOND_NS
        process.wall_ms += milliseconds
        self.running.append(process)

    def later(self, milliseconds, action):
        self._delayed.append((self.now_ms + milliseconds, action))

    def run(self, milliseconds):
        for _ in range(milliseconds // STEP_MS):
            self.now_ms += STEP_MS
            for process in self.running:
                process.run(STEP_MS)
            for each in [each for each in self._delayed if each[0] <= self.now_ms]:
                self._delayed.remove(each)
                each[1]()

    def wait(self, condition, within_ms=10_000):
        deadline_ms = self.now_ms + within_ms
        while not condition():
            assert self.now_ms < deadline_ms, f"the condition was not met within {within_ms} ms"
            self.run(STEP_MS)
