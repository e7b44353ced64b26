"""Runs one seed: starts its cluster and clients, and lets several operators act at once."""

import threading
import time
import traceback
from collections import Counter
from dataclasses import dataclass, field
from itertools import combinations
from pathlib import Path
from random import Random

from tests.operations.actions import WEIGHTS
from tests.operations.actions.bad_nodes import BALLAST_DATABASE
from tests.operations.actions.copies import SPARE_DATABASES, await_recovery_point
from tests.operations.actions.health import check_last_verdicts
from tests.operations.history import Entry, Finding, History
from tests.operations.reading import SETTINGS, read_definitions
from tests.operations.sites import Refused
from tests.operations.world import World

OPERATORS = 3
NAMES = sorted(action.__name__ for action in WEIGHTS)


@dataclass
class Tally:
    """What some seeds have done."""

    outcomes: Counter = field(default_factory=Counter)
    """The number of actions by name and outcome."""
    overlaps: set = field(default_factory=set)
    counts: Counter = field(default_factory=Counter)

    def add(self, other: Tally) -> None:
        self.outcomes += other.outcomes
        self.overlaps |= other.overlaps
        self.counts += other.counts

    def lines(self):
        columns = "done", "refused", "failed"
        yield f"{f'{self.outcomes.total()} actions':16}" + "".join(f"{each:>9}" for each in columns)
        for name in NAMES:
            yield f"{name:16}" + "".join(f"{self.outcomes[name, each]:9}" for each in columns)
        yield from (f"{count:6} {what}" for what, count in sorted(self.counts.items()))
        pairs = list(combinations(NAMES, 2))
        missing = [pair for pair in pairs if frozenset(pair) not in self.overlaps]
        yield f"{len(missing)} of {len(pairs)} pairs never overlapped"
        for name in NAMES:
            if others := [second for first, second in missing if first == name]:
                yield f"  {name}: {', '.join(others)}"


class Run:
    def __init__(self, seed: int, home: Path, actions: int, names=NAMES, keeps_going: bool = False) -> None:
        self.world, self.tally = World(seed, home), Tally()
        self._left, self._keeps_going = actions, keeps_going
        self._actions = [each for each in WEIGHTS if each.__name__ in names]
        self._random = Random(f"actions {seed}")
        self._lock = threading.Lock()
        self._running: dict = {}
        """What each running action needs for itself."""
        self._tried: set[str] = set()

    def execute(self) -> None:
        world = self.world
        try:
            self._guarded(self._execute)
        finally:
            world.stopped.set()
            for service in filter(None, (world.backup, world.standby and world.standby.follower)):
                service.stop()
            for site in world.sites:
                site.close(keeps_data=True)
        self.tally.counts += world.counts
        self.tally.counts["client transactions"] += sum(area.transactions for area in world.areas)

    def _execute(self) -> None:
        world = self.world
        self._set_up()
        clients = [self._spawn(area.name, area.run_client, world.stopped) for area in world.areas]
        for thread in [self._spawn(f"operator {number}", self._operate) for number in range(OPERATORS)]:
            thread.join()
        world.stopped.set()
        for thread in clients:
            thread.join()
        if not world.findings:
            for node in world.primary.nodes:
                for area in world.areas:
                    area.verify(node)
            world.check_definitions(world.primary, time.time(), time.time())
            check_last_verdicts(world)

    def _set_up(self) -> None:
        world, site = self.world, self.world.primary
        site.start()
        world.source.site.start()
        for name, values in SETTINGS.items():
            site.call("CONFIG", "SET", name, self._random.choice(values))
        for database in (*SPARE_DATABASES, BALLAST_DATABASE):
            site.call("CONFIG", "SET", f":db{database}:maxmemory", 0)
        for name, value in read_definitions(site).items():
            world.definitions[name] = History(name, {name: Entry(value)})
        for area in world.areas:
            area.step(40)
        words = "backup", "run", *world.archive, "--for-standby", "--url", site.url
        world.backup = world.service("backup", (*words, "--snapshot-every", "20s", "--verify-every", "never"))
        await_recovery_point(world)
        world.backup_since_s = time.time()

    def _spawn(self, name: str, *call) -> threading.Thread:
        thread = threading.Thread(target=self._guarded, args=call, name=name, daemon=True)
        thread.start()
        return thread

    def _guarded(self, call, *arguments) -> None:
        try:
            call(*arguments)
        except Exception:  # noqa: BLE001  # The model may be wrong from here on, so the run ends.
            self.world.report(traceback.format_exc(-5))
            self.world.stopped.set()

    def _operate(self) -> None:
        world = self.world
        while self._left and (self._keeps_going or not world.findings) and not world.stopped.wait(0.02):
            with self._lock:
                action = self._choose() if self._left else None
            if action:
                self._perform(action)

    def _choose(self):
        """Start each action as soon as it is first possible. Otherwise draw one, and prefer new pairs."""
        random, running = self._random, [each.__name__ for each in self._running]

        def pairs(action) -> set:
            return {frozenset((action.__name__, other)) for other in running}

        def possible(kinds) -> list:
            actions = [kind(self.world, Random(random.random())) for kind in kinds]
            return [(each, set(needs)) for each in actions if (needs := next(each, None)) is not None]

        new = [each for each in self._actions if each.__name__ not in self._tried]
        random.shuffle(new)
        weights = [WEIGHTS[each] * (2 - (pairs(each) <= self.tally.overlaps)) for each in self._actions]
        for action, needs in possible(new) or possible(random.choices(self._actions, weights)):
            if all(map(needs.isdisjoint, self._running.values())):
                self._left -= 1
                self._tried.add(action.__name__)
                self.tally.overlaps |= pairs(action)
                self._running[action] = needs
                return action
        return None

    def _perform(self, action) -> None:
        world, name, outcome, reason = self.world, action.__name__, "failed", ""
        world.note(f"{name} begins")
        world.random.choice(world.areas).hurry()
        try:
            next(action, None)
            outcome = "done"
        except Refused as refusal:
            outcome, reason = "refused", str(refusal)
            world.counts[f"refusals of {name}: {reason:.100}"] += 1
        except Finding as finding:
            world.report(f"{name}: {finding}")
        finally:
            world.note(f"{name} {outcome} {reason}")
            with self._lock:
                del self._running[action]
                self.tally.outcomes[name, outcome] += 1
