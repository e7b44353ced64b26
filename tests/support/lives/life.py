"""The generated life of a program: restarts, pauses, deploys and rollbacks, with calls in flight.

Each episode begins and ends with three processes that run one correct release. All of them must then serve
within `PROGRESS_S`, without a restart.
"""

import random
from dataclasses import replace

from tests.support.ledger_checks import checked_ledgers
from tests.support.lives.fleet import SILENCE_S, SLOTS, Fleet
from tests.support.lives.program import FAULTS, KINDS, Release

from comity.blocks import SimulatedCluster

ROUTINE = ("restart_one", "restart_all", "pause")
DEPLOYS = (
    "add_method",
    "add_fields",
    "rename",
    "change_rule",
    "faulty_canary",
    "faulty_everywhere",
    "crash_loop",
    "outlast_old_code",
)


class Life:
    def __init__(self, seed):
        self.seed, self.rng = seed, random.Random(seed)
        nodes = 3 if seed % 20 == 19 else 1
        self.cluster = SimulatedCluster(nodes, seed=seed)
        self.fleet = Fleet(self.cluster, nodes, self.rng)
        self.release = Release(stock=self.rng.choice((0, 600)))

    @checked_ledgers()
    def run(self, episodes=None):
        """Run the given episodes, or random ones. Return the history that the callers saw."""
        if episodes is None:
            episodes = [DEPLOYS[self.seed % len(DEPLOYS)], *self.rng.choices(ROUTINE + DEPLOYS, k=2)]
            self.rng.shuffle(episodes)
            if self.seed % 5 == 1:
                episodes = [self.rng.choice(ROUTINE), "upgrade", *episodes]
        if "upgrade" in episodes:
            self.fleet.options = {"format": 1}
        try:
            self._start_all(self.release)
            if "slow_import" in episodes:  # Only while the state has no records can that copy load it.
                self.slow_import()
            self.fleet.call(0, "subscribe")
            for kind in KINDS:
                self.fleet.call(0, "keep", kind)
            if self.rng.random() < 0.5:
                self.fleet.running[0].copy.snapshot()
            for episode in episodes:
                self.fleet.note(episode.upper())
                self.fleet.load()
                getattr(self, episode)()
                self.fleet.load()
                self.fleet.require_progress()
                self.fleet.call_everywhere("audit")
            self.fleet.running[0].copy.snapshot()
            self.fleet.call_everywhere("audit")
            self._stop_all("abort")
            self._start_all(self.release)
        except Exception as error:
            error.add_note("\n".join(self.fleet.diary))
            raise
        return self.fleet.oracle.history

    # -- episodes

    def restart_one(self):
        slot = self.rng.choice(SLOTS)
        self._replace(slot, self.fleet.running[slot].release)

    def restart_all(self):
        how = self.rng.choice(("close", "abort"))
        self._stop_all(how)
        if self.rng.random() < 0.3:
            self.cluster.restart(1)
        self._start_all(self.release)

    def pause(self):
        seconds = self.rng.choice((0.5, 4, SILENCE_S + 3))
        self._pause([self.rng.choice(SLOTS)], seconds)

    def slow_import(self):
        """The others make calls with classes that a restarted process has yet to define."""
        fleet, (slot, *others) = self.fleet, self.rng.sample(SLOTS, 3)
        fleet.stop(slot, self.rng.choice(("close", "abort")))

        def meanwhile():
            for _ in range(3):
                fleet.call(self.rng.choice(others), self.rng.choice(("keep", "keep", "deposit")))
                self.cluster.run(self.rng.choice((0.02, 0.3, 1.3)))

        fleet.start(slot, self.release, meanwhile)
        fleet.settle()

    def bad_call(self):
        """Calls end whichever copy runs them. The others read, or write and are restarted if they end."""
        fleet, slots = self.fleet, self.rng.sample(SLOTS, 3)
        if self.rng.random() < 0.4:
            self._replace(self.rng.choice(SLOTS), replace(self.release, edition=1), "close")
        fleet.settle()
        for _ in range(self.rng.choice((0, 0, 1, 2))):
            fleet.stop(slots.pop(), "close")
        callers = slots[: self.rng.choice((1, 1, 2))]
        ending = ("silence", "silence", "MemoryError")[self.seed % 3]
        for slot in callers:
            fleet.call(slot, "overreach", ending)
        fleet.settle()
        if self.seed % 2:
            self._read_beside(callers)
        else:
            self._write_beside(slots)
        for slot in SLOTS:
            if slot not in fleet.running:
                fleet.start(slot, self.release)
            elif fleet.running[slot].is_struck:
                self._replace(slot, self.release, "abort")

    def _read_beside(self, callers):
        """Until the callers are removed, the others only read. From then on, anyone can write."""
        fleet = self.fleet
        for slot in callers:
            fleet.stop(slot, "abort")
            fleet.start(slot, self.release)
        for _ in range(4):
            fleet.call_everywhere("audit")
            self.cluster.run(SILENCE_S / 3)
        fleet.call_everywhere("deposit")
        assert not any(each.is_struck for each in fleet.running.values()), "a bad call ends a bystander"

    def _write_beside(self, slots):
        """Each process writes as soon as it starts. It may end once at another's call, but not twice."""
        fleet, began_s = self.fleet, self.cluster.now_s
        for slot in self.rng.sample(slots, len(slots)):
            for _ in range(2):
                if fleet.running[slot].is_struck:
                    fleet.stop(slot, "abort")
                    fleet.start(slot, self.release)
                if not fleet.call(slot, "deposit").exception():
                    break
            else:
                raise AssertionError("a bad call ends a writer again after its restart")
        if len({each.release for each in fleet.started}) == 1:  # A vote may wait for a dead copy.
            assert self.cluster.now_s - began_s < 5, "a writer waits for another caller"

    def absent_caller(self):
        """A caller is paused at some point of a good call, and the others go on without it."""
        fleet, (slot, *others) = self.fleet, self.rng.sample(SLOTS, 3)
        fleet.settle()
        self.cluster.run(2)
        fleet.call(slot, ("deposit", "stumble")[self.seed % 2])
        if self.seed % 4 < 2:
            with fleet.running[slot].report_held():
                self.cluster.run(SILENCE_S + 3)
        else:
            self.cluster.run(self.rng.uniform(0.001, 0.003))
            with fleet.paused([slot]):
                self.cluster.run(SILENCE_S + 3)
                fleet.call(self.rng.choice(others), "deposit").exception()
        fleet.settle()

    def upgrade(self):
        self.fleet.running[self.rng.choice(SLOTS)].copy.upgrade()
        self.fleet.options = {}

    def add_method(self):
        old = self.release
        self._deploy(replace(old, bonuses=old.bonuses + 1))
        if self.release != old and self.rng.random() < 0.5:  # The log has calls of the new method.
            self._deploy(old)

    def add_fields(self):
        grown = self.rng.sample((*KINDS, "Account", "subscribe"), 5)
        old, new = self.release, replace(self.release, grown=self.release.grown.union(grown))
        if self.rng.random() < 0.25:
            self.fleet.unused = new.grown - old.grown
        self._deploy(new)
        while self.fleet.unused and self.release != old:
            self._deploy(old)
        self.fleet.unused = frozenset()

    def rename(self):
        renamed = self.rng.sample((*KINDS, "Account"), 4)
        self._deploy(replace(self.release, renamed=self.release.renamed.union(renamed)))

    def rename_field(self):
        """The release would start the balance at 0 again, so it must serve nothing."""
        fleet = self.fleet
        fleet.call_everywhere("deposit")
        self._stop_all(self.rng.choice(("close", "abort")))
        self._start_all(replace(self.release, balance="funds"))
        self._stop_all(self.rng.choice(("close", "abort")))
        self._start_all(self.release)

    def change_rule(self):
        fleet, new = self.fleet, replace(self.release, fee=self.release.fee + 1)
        way = self.rng.choice(("all at once", "without deposits", "with deposits"))
        fleet.note(way)
        if way == "all at once":
            self._stop_all("close")
            self._start_all(new)
        elif way == "without deposits":
            fleet.fees = set()
            fleet.settle()
            fleet.running[0].copy.snapshot()
            for slot in SLOTS:
                self._replace(slot, new)
        else:  # Whichever copies are outvoted refuse calls, until the other rule has gone.
            fleet.fees = {self.release.fee, new.fee}
            fleet.settle()
            for slot in SLOTS:
                fleet.running[SLOTS[-1]].may_stop = slot > 0
                self._replace(slot, new, "close", may_stop=True)
                fleet.load()
                fleet.settle()
        self.release, fleet.fees = new, {new.fee}

    def outlast_old_code(self):
        """Two processes with a new rule cannot serve beside the last old one, which may be killed."""
        fleet, new = self.fleet, replace(self.release, fee=self.release.fee + 1)
        last, *others = self.rng.sample(SLOTS, 3)
        for slot in others:
            self._replace(slot, new, may_stop=True)
            fleet.call(last, "deposit").exception()
            fleet.call_everywhere("audit")
        fleet.load()
        fleet.settle()
        fleet.running[last].copy.snapshot()
        self.cluster.run(self.rng.choice((0.1, 8)))
        ending = ("close", "abort", "abort with an unsaved call")[self.seed % 3]
        if ending != "abort":
            fleet.call(last, "deposit").exception()
        fleet.stop(last, "close" if ending == "close" else "abort")
        if ending == "abort with an unsaved call":  # Only the old code can repeat it.
            for _ in range(3):
                fleet.call_everywhere("audit")
                self.cluster.run(SILENCE_S)
            fleet.start(last, self.release)
            fleet.call(last, "audit").exception()
            fleet.stop(last, "close")
        self.release, fleet.fees = new, {new.fee}
        if self.rng.random() < 0.5:
            fleet.require_progress()
        fleet.start(last, new)

    def faulty_canary(self):
        """One process gets a faulty release, while the other two may be slow."""
        canary, *others = self.rng.sample(SLOTS, 3)
        faulty = replace(self.release, fault=self.rng.choice(list(FAULTS)))
        self._replace(canary, faulty)
        self.fleet.call(canary, "deposit")
        if self.rng.random() < 0.6:
            self._pause(others, self.rng.choice((4, SILENCE_S - 4)))
        self.fleet.load(3)
        self._replace(canary, self.release)

    def crash_loop(self):
        """A faulty release keeps being killed and restarted. It is still only one process."""
        fleet, (canary, *others) = self.fleet, self.rng.sample(SLOTS, 3)
        faulty = replace(self.release, fault=self.rng.choice(list(FAULTS)))
        fleet.settle()
        self._replace(canary, faulty, "close")
        counted = {each.release for each in fleet.started if each.counts_until_s > self.cluster.now_s}
        if counted - {self.release, faulty}:
            self.cluster.run(SILENCE_S + 2)  # A dead copy of an earlier release may rightly hold up calls.
        slow = others[: self.rng.randrange(3)]
        with fleet.paused(slow):
            for _ in range(4):
                fleet.call(canary, self.rng.choice(("audit", "deposit")))
                self.cluster.run(self.rng.choice((0.05, 1.3)))
                fleet.stop(canary, "abort")
                fleet.start(canary, faulty)
        began_s = self.cluster.now_s
        fleet.call(others[0], "deposit").exception()
        assert self.cluster.now_s - began_s < 5, "one process holds up the others"
        self._replace(canary, self.release)

    def faulty_everywhere(self):
        """No correct copy is left to outvote the faulty release. Only the log can expose it."""
        fleet = self.fleet
        fault = self.rng.choice(list(FAULTS))
        fleet.call_everywhere("deposit")
        if fault == "raises":
            fleet.load(1)
        self._stop_all(self.rng.choice(("close", "abort", "abort")))
        if fault != "raises":  # A new deposit would simply follow the new rule.
            fleet.fees = set()
        faulty = replace(self.release, fault=fault)
        self._start_all(faulty)
        fleet.load(3)
        fleet.settle()
        self.cluster.run(self.rng.choice((0.1, 4)))
        self._stop_all(ending := self.rng.choice(("close", "abort")))
        if ending == "abort" and self.release.stock:  # Only that code can repeat its calls, if it made any.
            fleet.start(0, faulty)
            fleet.call(0, "audit").exception()
            fleet.stop(0, "close")
        fleet.fees = {self.release.fee}
        self._start_all(self.release)

    # -- steps

    def _deploy(self, new):
        """Replace one process at a time with a compatible release, or give up halfway and roll back."""
        order = self.rng.sample(SLOTS, self.rng.choice((1, 2, 3, 3, 3, 3)))
        for slot in order:
            self._replace(slot, new)
            for feature in sorted(new.features() - self.release.features() - self.fleet.unused):
                self.fleet.use(slot, feature)
            self.fleet.load()
            # Without the last older copy, a new field could enter the state and lock that copy out.
            if (slot == order[0] or new.grown == self.release.grown) and self.rng.random() < 0.25:
                self.rng.choice((self.pause, self.restart_one))()
        if len(order) == len(SLOTS):
            self.release = new
        else:
            for slot in order:
                self._replace(slot, self.release)

    def _replace(self, slot, release, how=None, *, may_stop=False):
        """Restart a process, and wait for its health check."""
        self.fleet.stop(slot, how or self.rng.choice(("close", "close", "abort")))
        self.fleet.load(1)
        self.fleet.start(slot, release).may_stop |= may_stop
        self.fleet.call(slot, "audit")
        self.fleet.settle()

    def _pause(self, slots, seconds):
        with self.fleet.paused(slots):
            for _ in range(2):
                self.fleet.load(1)
                self.cluster.run(seconds / 2)
            if seconds > SILENCE_S:
                self.fleet.settle()
        self.fleet.call_everywhere("audit")

    def _stop_all(self, how):
        for slot in self.rng.sample(SLOTS, 3):
            self.fleet.stop(slot, how)

    def _start_all(self, release):
        for slot in SLOTS:
            self.fleet.start(slot, release)
        self.fleet.call_everywhere("audit")
