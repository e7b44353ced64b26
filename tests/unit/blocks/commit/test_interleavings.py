"""Coordinators and recoveries run in a seeded order, with crashes, interrupts and lost or late messages.

Each actor is a thread that runs only while the scheduler waits for it, and stops before and after every call
to a participant or to the log.
"""

import inspect
import logging
import queue
import random
import sys
import threading
import types
from contextlib import suppress
from functools import partial

import pytest
from tests.support.ledgers import HashStore, Ledger

from comity.blocks.commit import cluster_log, coordinator, file_log
from comity.blocks.commit.decisions import DecisionLog
from comity.formats.calls import IndeterminateError

SEEDS = 400
NAMES = ["a", "b", "c"]
FOREIGN = ["payroll-7", f"comity-{'0' * 16}-{'0' * 32}"]
FAULTS = ["lost request", "lost reply", "late request", "crash", "interrupt before", "interrupt after"]


class Crash(BaseException):
    pass


class Actor:
    def __init__(self, world, work):
        self.world, self.is_dead, self.is_done, self.error = world, False, False, None
        self.speed = world.rng.choice([1, 5, 25])
        self._turn = queue.SimpleQueue()
        threading.Thread(target=self._run, args=[work], daemon=True).start()

    def step(self):
        self._turn.put(None)
        self.world.paused.get(timeout=60)
        if self.error:
            raise self.error

    def _run(self, work):
        self._turn.get()
        try:
            with suppress(Crash, KeyboardInterrupt, ConnectionError):
                work(self)
        except Exception as error:  # noqa: BLE001
            self.error = error
        self.is_done = True
        self.world.paused.put(None)

    def _pause(self):
        if not self.is_dead:
            self.world.paused.put(None)
            self._turn.get()
        if self.is_dead:
            raise Crash

    def call(self, method, *args, **keywords):
        world, call = self.world, partial(method, *args, **keywords)
        self._pause()
        rate = 0.6 if method.__name__ == world.flaky_method else world.fault_rate
        fault = world.rng.choice(FAULTS) if world.rng.random() < rate else ""
        if fault == "late request":
            world.late.append(call)
        self.is_dead = fault == "crash"
        if fault == "interrupt before":
            raise KeyboardInterrupt
        if fault in ("lost request", "late request"):
            raise ConnectionError
        reply = None if self.is_dead else call()
        self._pause()
        if fault:
            raise KeyboardInterrupt if fault == "interrupt after" else ConnectionError
        return reply


@DecisionLog.register
class Remote:
    """An object whose methods an actor calls over an unreliable network."""

    def __init__(self, actor, target):
        self._actor, self._target = actor, target

    def __getattr__(self, name):
        found = getattr(self._target, name)
        return partial(self._actor.call, found) if callable(found) else found


class World:
    def __init__(self, seed, open_log, module=coordinator):
        self.rng, self.open_log, self.module = random.Random(seed), open_log, module
        self.fault_rate = self.rng.choice([0, 0.05, 0.15])
        self.flaky_method = self.rng.choice(["", "", "commit", "abort", "_record_commit", "_forget"])
        self.log, self.paused = open_log(), queue.SimpleQueue()
        self.ledgers = {name: Ledger() for name in NAMES}
        self.ledgers["a"].prepared += FOREIGN
        self.late, self.members, self.reports = [], {}, []

    def coordinator_of(self, actor):
        names = self.rng.sample(NAMES, self.rng.choice([1, 2, 3, 3]))
        remotes = {name: Remote(actor, self.ledgers[name]) for name in names}
        return names, self.module.TwoPhaseCoordinator(remotes, Remote(actor, self.log))

    def transact(self, actor):
        names, made = self.coordinator_of(actor)
        transaction = None
        try:
            with made.transaction() as transaction:
                self.members[transaction.id] = names
            self.reports.append((transaction.id, "committed"))
        except self.module.TransactionAbortedError:
            self.reports.append((transaction.id, "aborted"))
        except IndeterminateError:
            assert transaction.outcome == "unknown"
        finally:
            self.reports.append((transaction.id, transaction.outcome))

    def recover(self, actor):
        report = self.coordinator_of(actor)[1].recover()
        self.reports += [(each, "committed") for each in report.committed]
        self.reports += [(each, "aborted") for each in report.aborted]

    def run(self):
        waiting = [self.transact, *self.rng.choices([self.transact, self.recover], [2, 3], k=5)]
        actors = []
        try:
            while waiting or actors:
                if waiting and (not actors or self.rng.random() < 0.12):
                    actors.append(Actor(self, waiting.pop(0)))
                elif self.late and self.rng.random() < 0.05:
                    self.late.pop(self.rng.randrange(len(self.late)))()
                elif self.rng.random() < 0.01:
                    self.restart(actors)
                else:
                    self.rng.choices(actors, [each.speed for each in actors])[0].step()
                actors = [each for each in actors if not each.is_done]
        finally:
            self.kill(actors)
        for call in self.late:
            call()
        self.check()
        return {outcome for _, outcome in self.reports}

    def kill(self, actors):
        for actor in actors:
            actor.is_dead = True
            if not actor.is_done:
                actor.step()

    def restart(self, actors):
        """End every process at once. Only a cluster can still receive their requests."""
        self.kill(actors)
        if hasattr(self.log, "close"):
            self.log._lock_file.close()
            self.late = [call for call in self.late if call.func.__self__ is not self.log]
        self.log = self.open_log()

    def check(self):
        assert self.module.TwoPhaseCoordinator(self.ledgers, self.log).recover().is_complete
        assert [each for ledger in self.ledgers.values() for each in ledger.prepared] == FOREIGN
        assert self.log._commits(fence=False) == {}
        for each, names in self.members.items():
            committed = {name for name, ledger in self.ledgers.items() if each in ledger.committed}
            assert committed in (set(), set(names)), "not atomic"
            assert not committed or not any(each in ledger.aborted for ledger in self.ledgers.values())
            assert (each, "aborted" if committed else "committed") not in self.reports, "false report"


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.ERROR, "comity.blocks.commit")


def run_seed(seed, directory, modules):
    """Every fourth seed uses a file, which is slower."""
    if seed % 4:
        open_log = partial(modules[cluster_log].ClusterDecisionLog, HashStore(), "decisions")
    else:
        open_log = partial(modules[file_log].FileDecisionLog, directory / str(seed))
    world = World(seed, open_log, modules[coordinator])
    try:
        return world.run()
    finally:
        if hasattr(world.log, "close"):
            world.log.close()


REAL = {module: module for module in (coordinator, cluster_log, file_log)}


@pytest.mark.parametrize(
    "seeds", [20, pytest.param(SEEDS, marks=pytest.mark.slow), pytest.param(20_000, marks=pytest.mark.soak)]
)
def test_transactions_are_atomic_and_reports_are_true(seeds, tmp_path):
    outcomes = set().union(*(run_seed(seed, tmp_path, REAL) for seed in range(seeds)))
    assert outcomes >= {"committed", "aborted", "unknown"}


BUGS = {
    "no fence": (coordinator, "fence=bool(fenced)", "fence=False"),
    "abort of what was prepared after the fence": (coordinator, "elif each in fenced:", "else:"),
    "decisions read after the list of what is in doubt": (
        coordinator,
        "for each, names in commits.items():",
        "for each, names in self._log._commits(fence=False).items():",
    ),
    "epoch read after the votes": (coordinator, "return epoch", "return self._log._epoch()"),
    "abort after an unknown outcome": (
        coordinator,
        '("active", "aborted")',
        '("active", "aborted", "unknown")',
    ),
    "forgotten despite a failed commit": (coordinator, "if not transaction.errors:", "if True:"),
    "forgotten despite a failed recovery": (coordinator, "each not in unfinished and ", ""),
    "forgotten despite an absent participant": (coordinator, "all(name in in_doubt", "any(name in in_doubt"),
    "recovery of another log's transactions": (coordinator, "(self._id_prefix)", '("comity-")'),
    "cluster ignores the epoch": (cluster_log, "~= ARGV[2] then return 0", "== nil then return 0"),
    "file ignores the epoch": (file_log, "if epoch != self._current_epoch:", "if False:"),
    "file loses commits": (file_log, "file.write(line)", "pass"),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_caught(bug, tmp_path, monkeypatch):
    module, right, wrong = BUGS[bug]
    source = inspect.getsource(module)
    assert source.count(right) == 1
    mutant = types.ModuleType("mutant")
    monkeypatch.setitem(sys.modules, "mutant", mutant)
    exec(source.replace(right, wrong), vars(mutant))
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(0, SEEDS, 4 if module is file_log else 1):
            run_seed(seed, tmp_path, REAL | {module: mutant})
