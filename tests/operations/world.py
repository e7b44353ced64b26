"""Everything that the actions of one seed share: the cluster, its services, the model and the findings."""

import itertools
import re
import threading
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from random import Random

from tests.operations.areas import Area
from tests.operations.history import Entry, Finding, History, require_one_instant
from tests.operations.processes import KILLED, Mishap, Process, Result, Service
from tests.operations.reading import INDEX, read_definitions
from tests.operations.sites import Refused, Site
from tests.operations.spells import Spell, Witness, states_of
from tests.support.waiting import until

TYPES = (
    "string",
    "bitmap",
    "hash",
    "list",
    "set",
    "sorted-set",
    "stream",
    "bf",
    "json",
    "geo",
    "hyperloglog",
)
ATTEMPTS = 8
ADMITS_CHANGES = re.compile(r"partly|incomplete|keys? changed|imported \d|keys? (copied|were|was)")
NEVER = "(?!)"


class World:
    def __init__(self, seed: int, home: Path) -> None:
        random = self.random = Random(seed)
        self.home, self.numbers = home, itertools.count(4)
        (home / "logs").mkdir(parents=True)
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self.stopped = threading.Event()
        self.sites: list[Site] = []
        self.primary = self.new_site("primary", 1 if seed % 3 else 3, has_weak_links=seed % 6 == 3)
        self.is_encrypted, self.is_upgraded = seed % 2 == 0, seed % 4 > 1
        for node in self.primary.nodes:
            node.key, node.is_old = self.new_key() if self.is_encrypted else "", not self.is_upgraded
        types = tuple(random.sample(TYPES, random.choice((4, 7, len(TYPES)))))
        places = [(0, "", types), (1, "", types), (2, "", types), (0, "a", types), (0, "b", types)]
        self.has_large_value, self.has_leaderless = seed % 5 < 2, seed % 5 == 4
        if self.has_leaderless:
            places[-1] = 0, "c", ()
        self.areas = [Area(self.primary, *place, self.fork_random()) for place in places]
        self.source = Area(self.new_site("source"), 0, "", types, self.fork_random())
        """What imports copy."""
        self.definitions: dict[str, History] = {}
        self.stores = {0: "default", 1: ":db1", 2: ":db2"}
        """The keyspace of each database."""
        self.events: list = []
        key = ["--encryption-key", self.new_key()] if self.is_encrypted else []
        self.archive = [f"file://{home}/backup", *key]
        self.backup: Service | None = None
        self.backup_since_s = 0.0
        self.standby = None
        self.spell: Spell | None = None
        self.states = states_of(seed, self.primary)

    def fork_random(self) -> Random:
        return Random(self.random.random())

    def new_site(self, name: str, count: int = 1, has_weak_links: bool = False) -> Site:
        path = self.home / f"{name}{next(self.numbers)}"
        site = Site(path, count, self.fork_random(), self.report, has_weak_links)
        self.sites.append(site)
        return site

    def new_key(self) -> str:
        path = self.home / f"{next(self.numbers)}.key"
        path.touch(0o600)
        path.write_text(self.random.randbytes(32).hex())
        return f"file:{path}"

    def note(self, text: str) -> None:
        with (self.home / "actions.log").open("a") as log:
            log.write(f"{time.time():.3f} {threading.current_thread().name}: {text}\n")

    def report(self, text: str) -> None:
        self.note(f"FINDING {text}")
        self.findings.append(text)

    def service(self, name: str, words, ends: bool = False) -> Service:
        """Keep a tool running; with `ends`, only until it succeeds."""

        def on_exit(process: Process) -> bool:
            result = process.result()
            self.note(f"{process.log.name} exited with {result.code}: {result.errors[-300:]!r}")
            if "Traceback" in result.errors:
                self.report(f"{process.log.name} crashed: {result.errors[-900:]}")
            return not (ends and result.code == 0)

        return Service(
            self.fork_random(), lambda mishap: Process(self.home, name, words, mishap), on_exit, 200
        )

    def run_once(self, words, mishap: Mishap | None = None) -> Result:
        process = Process(self.home, words[0], words, mishap)
        self.note(f"{process.log.name}: {' '.join(map(str, words))} {mishap or ''}")
        result = process.result()
        self.note(f"{process.log.name} exited with {result.code}: {result.text[-300:]!r}")
        self.counts["tools killed"] += result.code == KILLED
        if "Traceback" in result.errors:
            raise Finding(f"{process.log.name} crashed: {result.errors[-900:]}")
        return result

    def tool(self, random: Random, *words, steps=10, refusals=NEVER, done=NEVER, observe=lambda: None):
        """Run a tool, perhaps with a mishap in its first `steps`, and repeat it until it succeeds.

        Raise `Refused` if its error matches `refusals`. On a repetition, one that matches `done` is a
        success. A tool that fails must say so if it has changed what `observe` returns.
        """
        with Witness(self.spell, words[0], self.counts) as witness:
            return self._repeat(random, words, steps, refusals, done, observe, witness)

    def _repeat(self, random: Random, words, steps, refusals, done, observe, witness: Witness) -> Result:
        mishap = Mishap.draw(random, steps) if random.random() < 0.25 else None
        for attempt in range(ATTEMPTS):
            before = observe()
            result = self.run_once(words, None if attempt else mishap)
            if result.code == 0 or (attempt and re.search(done, result.errors)):
                return result
            if result.code == KILLED:
                continue
            admits = ADMITS_CHANGES.search(result.text) and "nothing was changed" not in result.text
            if not admits and observe() != before:
                raise Finding(f"{words[0]} failed without saying that it changed data: {result.text[-500:]}")
            if refusal := re.search(refusals, result.text):
                raise Refused(refusal[0])
            witness.on_failure(result.text)
            time.sleep(0.5 * (attempt + 1))
        raise Finding(f"{words[0]} still fails after {ATTEMPTS} attempts: {result.text[-600:]}")

    def definition(self, name: str):
        return self.definitions[name].state[name].view

    @contextmanager
    def defining(self, name: str, value):
        """Record that the block gives a setting, user, library or keyspace a value, unless it is refused."""
        history = self.definitions[name]
        version = history.propose({name: Entry(value)})
        try:
            yield
        except Refused:
            version.until_s = time.time()
            raise
        history.confirm(version)

    def check_definitions(self, site: Site, since_s: float, until_s: float, kind: str = "") -> None:
        def check() -> bool:
            for name, value in read_definitions(site).items():
                if name.startswith(kind):
                    self.definitions[name].matching({name: value}, since_s, until_s)
            return True

        try:  # A change of mode may still be migrating keys.
            until("the definitions agree", check, 10, retry_on=Finding, pause_s=0.5)
        except AssertionError as error:
            raise error.__cause__ from None

    def check_copy(
        self, site: Site, since_s: float, until_s: float, has_indexes=True, is_atomic=True
    ) -> None:
        """Check that a site has the model's data of one instant within a period."""
        matches = {}
        for area in self.areas:
            found = area.read(site)
            if area.is_leaderless or not is_atomic:
                area.require_each_key(found, since_s, until_s)
            else:
                matches[area.name] = area.matching(found, since_s, until_s, set() if has_indexes else {INDEX})
        if matches:
            require_one_instant(matches)
