"""Mishaps of a replicated object: its store is full, down or restored, or the program misuses it."""

import itertools
import random
from types import ModuleType

import pytest
from tests.support.format_1_objects import copy_of
from tests.support.ledger_checks import checked_ledgers

from comity import NotDoneError, UnknownOutcomeError
from comity.blocks import CopyStoppedError, DivergedError, SimulatedCluster
from comity.blocks.replicated.protocol.copy import MAX_POLL_S
from comity.blocks.replicated.simulated import SimulatedDriver
from comity.formats.calls import CommandError

KEY = "journal"
MISHAPS = (
    *("full_store", "outage", "restored_stream", "deleted_stream", "meddling_wait", "watch"),
    *("unencodable_state", "repaired_method", "reworded_result", "unrepeatable_method", "changed_history"),
)
SOURCE = """
class Journal:
    def __init__(self):
        self.items, self.extra = [], None

    def add(self, item):
        self.items.append(item)
        return len(self.items)

    def special(self):
        {special}

    def reset(self):
        self.extra = None
"""


class Life:
    """Between mishaps, every copy serves, and has exactly the acknowledged items."""

    def __init__(self, seed, monkeypatch):
        self.rng, self.monkeypatch = random.Random(seed), monkeypatch
        self.cluster = SimulatedCluster(1, seed=seed)
        self.format = 1 if seed % 3 == 2 else 2
        self.items, self.numbers, self.copies = [], itertools.count(), []

    @checked_ledgers()
    def run(self, mishaps):
        for mishap in mishaps:
            self._restart()
            self._add_some()
            getattr(self, mishap)()
            self._add_some()
            for copy in self.copies:
                assert copy.proxy.items == self.items, f"calls are lost or repeated after {mishap}"
                self.cluster.run(0.1)  # A copy answers a read before it has finished that round.
                assert copy.status().state == "ready", copy.status()

    # -- mishaps of the store

    def full_store(self):
        send, appends, room = SimulatedDriver._send, itertools.count(), self.rng.randrange(4)

        def send_or_refuse(driver, command):
            if command[0] == "XADD" and next(appends) >= room:
                driver._resume_after(0.001, CommandError("OOM command not allowed"))
            else:
                send(driver, command)

        copy, length = self._any(), len(self.items) + room + 2
        wait = copy.when(lambda journal: len(journal.items) >= length)
        with self.monkeypatch.context() as patch:
            patch.setattr(SimulatedDriver, "_send", send_or_refuse)
            doubtful = self._add_until_failure(copy)
        self._resolve(doubtful)
        while len(self.items) < length:
            self._add_some()
        assert wait.result(5) is True

    def outage(self):
        self.cluster.crash(1)
        doubtful = self._add_until_failure(self._any())
        assert {copy.status().state for copy in self.copies} == {"unavailable"}
        self.cluster.restart(1)
        self._resolve(doubtful)

    def restored_stream(self):
        dump, items = self.cluster.execute(1, "DUMP", KEY), list(self.items)
        self._add_some()
        self._replace_stream(items, "RESTORE", KEY, 0, dump, "REPLACE")

    def deleted_stream(self):
        self._replace_stream([], "DEL", KEY)

    def _replace_stream(self, items, *command):
        assert all(copy.proxy.items == self.items for copy in self.copies)
        self.cluster.run(self.rng.choice((0.3, 2)))
        self.cluster.execute(1, *command)
        if not items:
            with pytest.raises(CopyStoppedError):
                self._any().proxy.add("late")
        self.cluster.run(3)
        for copy in self.copies:
            assert copy.status().state == "stopped"
            with pytest.raises(CopyStoppedError, match="deleted, evicted or restored"):
                copy.proxy.add("late")
        self.items = list(items)
        self._restart()

    # -- mishaps of the program

    def meddling_wait(self):
        with pytest.raises(TypeError, match="has changed the object"):
            self._any().wait_until(lambda journal: journal.items.append("meddled"))

    def watch(self):
        select = self.rng.choice((lambda each: each.items, lambda each: dict.fromkeys(each.items).keys()))
        values = self._any().watch(select, timeout_s=1)
        for _ in range(2):
            self._add_some()
            assert next(values) == self.items
        self._any().proxy.reset()
        with pytest.raises(TimeoutError):
            next(values)

    def unencodable_state(self):
        self._call_special("self.extra = (each for each in ())")
        with pytest.raises(TypeError):
            self._any().snapshot()
        self._add_some()
        self._any().proxy.reset()
        self._any().snapshot()

    def repaired_method(self):
        """A call that has failed stays without effect, although the next release could execute it."""
        with pytest.raises((NameError, KeyError)):
            self._call_special(self.rng.choice(("misspelt()", "raise KeyError")))
        self._add_some()
        self._restart("self.items.append('revived')", self._ending())

    def reworded_result(self):
        assert self._call_special("return 'done'") == "done"
        self._restart("return 'finished'", self._ending())

    def unrepeatable_method(self):
        """One copy of three computes another state. It stops, and the state of the others stays."""
        self._call_special(body := "self.extra = surroundings.read()")
        self._any().snapshot()  # One of other code could explain the difference.
        self._restart(body, count=3)
        odd = self.copies.pop(self.rng.randrange(3))
        odd._methods.cls.special.__globals__["surroundings"].read = ["odd"].copy
        self._any().proxy.special()
        assert self._any().proxy.extra == ["usual"]
        self.cluster.run(1)
        if self.format == 1:  # It compares states only for a snapshot.
            self._any().snapshot()
            self.cluster.run(5)
        with pytest.raises(DivergedError):
            odd.proxy.add("odd")
        odd.close()
        assert self._any().proxy.extra == ["usual"]

    def changed_history(self):
        """Code that cannot repeat an acknowledged call refuses to serve, and the earlier code still can."""
        if self.format == 1:  # It records no outcomes.
            return
        self._call_special(old := f"self.extra = {next(self.numbers)}")
        with pytest.raises(DivergedError):
            self._restart(self.rng.choice(("raise KeyError", "self.extra = 'other'")), "abort")
        self._restart(old)

    # -- aborts

    def abort_during(self, trouble):
        """Abort as the driver on a thread does, which waits for the copy to end by itself."""
        self._restart()
        self._add_some()
        dump = self.cluster.execute(1, "DUMP", KEY)
        self._add_some()
        self.cluster.run(self.rng.choice((0.3, 2)))
        drivers = [copy._driver for copy in self.copies]
        if trouble == "restore":
            self.cluster.execute(1, "RESTORE", KEY, 0, dump, "REPLACE")
        elif trouble == "deletion":
            self.cluster.execute(1, "DEL", KEY)
        elif trouble == "outage":
            self.cluster.crash(1)
        for driver in drivers:
            if trouble == "close":
                driver.copy.close()
            driver.wake()
        for driver in drivers:
            self.cluster.run(self.rng.uniform(0.001, self.rng.choice((0.003, 0.05, 1))))
            driver.copy.abort()
        self.cluster.run(2 * MAX_POLL_S)
        assert all(driver._step is None for driver in drivers), "an aborted copy still runs"

    # -- steps

    def _any(self):
        return self.rng.choice(self.copies)

    def _ending(self):
        """Format 1 needs a snapshot before the code changes."""
        if self.format == 1:
            self._any().snapshot()
        return self.rng.choice(("abort", "abort", "close"))

    def _call_special(self, body):
        self._restart(body)
        return self._any().proxy.special()

    def _restart(self, special="pass", ending="close", count=None):
        for copy in self.copies:
            getattr(copy, ending)()
        self.copies = []
        for _ in range(count or self.rng.randint(1, 3)):
            module = {"__name__": "journal", "surroundings": ModuleType("surroundings")}
            module["surroundings"].read = ["usual"].copy
            exec(SOURCE.format(special=special), module)
            client = self.cluster.client(1)
            self.copies.append(copy_of(module["Journal"], client, KEY, format=self.format))
        assert all(copy.proxy.items == self.items for copy in self.copies), "a restart has changed the items"

    def _add_some(self):
        for _ in range(self.rng.randint(1, 3)):
            self.items.append(next(self.numbers))
            assert self._any().proxy.add(self.items[-1]) == len(self.items)

    def _add_until_failure(self, copy):
        """Return the items whose outcome is unknown."""
        for item in itertools.islice(self.numbers, 10):
            try:
                copy.proxy.add(item)
            except NotDoneError:
                return []
            except UnknownOutcomeError:
                return [item]
            self.items.append(item)
        raise AssertionError("calls are acknowledged without a store")

    def _resolve(self, doubtful):
        self.cluster.run(2)
        self._any().proxy.reset()
        found = self._any().proxy.items
        assert found in (self.items, self.items + doubtful)
        self.items = list(found)


@pytest.mark.parametrize("seed", [0, 2, *(pytest.param(n, marks=pytest.mark.soak) for n in range(3, 60))])
def test_copies_keep_the_acknowledged_calls_through_mishaps(seed, monkeypatch):
    Life(seed, monkeypatch).run(random.Random(seed).sample(MISHAPS, len(MISHAPS)))


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["restore", "deletion", "outage", "close", "none"])
@pytest.mark.parametrize("seed", range(3))
def test_copy_that_is_aborted_at_any_moment_ends_after_its_round(seed, trouble, monkeypatch):
    Life(seed, monkeypatch).abort_during(trouble)
