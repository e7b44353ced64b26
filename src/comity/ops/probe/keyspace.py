"""One keyspace under watch: what clients at all nodes see of a few keys, and what that says of its
promise."""

from __future__ import annotations

import random
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Executor
from pathlib import Path
from threading import Event, Lock

from comity.checkers import Analysis, Limits, Recorder, Status, analyse, write_history
from comity.checkers.models import LEVELS
from comity.node.runtime.messages import Verdict
from comity.ops.probe.sessions import Refused, Session, Traveller, Unknown

Client = Session | Traveller
KEYS = 4
WRITES = 2
"""Of a burst, one after the other, at one node."""
READS = 12
"""So often at most each other node is read meanwhile,"""
PAUSE_S = 0.001
"""at first after so short a pause, then after twice as long: a write that takes long shows most."""
TRAVELLED = 3
"""For each node that a session goes to: a connection, and two commands about what it has seen."""
AT_ONCE = 3
"""So many nodes take part in one."""
MOST_OPERATIONS = 400
"""Of one history; then another begins, with other keys."""
KEPT_S = 600
"""What is left of old keys goes by itself."""
REMEMBERED_S = 3600
"""So long a broken promise is told after it was last broken."""
CHECK_LIMIT_NS = 5_000_000_000
LATENCIES = 1000
FLUSHES = ("flushall", "flushdb")


class KeyspaceProbe:
    """See the module."""

    def __init__(self, name: str, level: str, directory: Path) -> None:
        self.name = name
        self.level = level
        self.operations = 0
        self.since_s = time.time()
        self.broken_s = 0.0
        self.analysis: Analysis | None = None
        """Of the last promise that was broken."""
        self.kept: Path | None = None
        """Where its history is."""
        self._away_s = 0.0
        """How long in all nobody could write, but for now."""
        self._away_since_s = 0.0
        """Since when nobody can, 0 where somebody could last time."""
        self.stale_ms = 0.0
        self.trouble = ""
        """Why the last operation that failed did."""
        self._prefix = (
            f"{'' if name == 'default' else name + ':'}comity-watch-{time.time_ns() // 1_000_000:x}"
        )
        self._directory = directory
        self._generation = 0
        self._latencies: deque[float] = deque(maxlen=LATENCIES)
        self._draw = random.Random(self._prefix)
        self._sessions: Sequence[Session] = ()
        self._traveller = Traveller()
        self._counting = Lock()
        self._remember()
        self._begin()

    def _remember(self) -> None:
        """What an earlier watcher has found."""
        for path in self._directory.glob("*.jsonl"):
            name, _, when = path.stem.rpartition("-")
            if name == self.name and when.isdigit() and float(when) > self.broken_s:
                self.broken_s, self.kept = float(when), path

    def _begin(self) -> None:
        """Another history. Its keys are new: what is not known of the old ones does not matter."""
        self._generation += 1
        self._recorder = Recorder()
        self._count = 0
        self._began_s = time.monotonic()
        self._removed: dict[int, int] = {}
        """By node, how many keys were removed there by who removes many, when the history began."""
        self._written = 0
        self._times: dict[str, list[tuple[str, float]]] = {}
        self._writers: dict[str, int] = {}

    # -- clients

    def burst(self, sessions: Sequence[Session], pool: Executor) -> int:
        """Write at one node and read others until that is done, then read all; how many operations that were.
        What is wrong for a moment only shows to who asks in that moment."""
        self._sessions = sessions
        if not self._count:
            self._removed = self._removals()
        chosen = self._draw.sample(list(sessions), min(AT_ONCE, len(sessions)))
        key = f"{self._prefix}-{self._generation}-{self._draw.randrange(KEYS)}"
        if self._draw.random() < 0.5:  # Who has written it last may take short cuts.
            chosen.sort(key=lambda session: session.node != self._writers.get(key))
        writer, *readers = chosen
        self._writers[key] = writer.node
        began_s, count = time.monotonic(), self._count
        values = [str(self._written + number + 1) for number in range(WRITES)]
        self._written += WRITES
        done = Event()
        under_way = [pool.submit(self._read_until, done, reader, key) for reader in readers]
        try:
            if self._draw.random() < 0.5:  # Who is cut off could answer no read, and then write nothing.
                self._read(writer, key)  # What was there must be there still.
            written = [self._write(writer, key, value) for value in values]
        finally:
            done.set()
        for each in under_way:
            each.result()
        if not any(written):  # Is it this node alone?
            self._written += 1
            written = [any(self._write(reader, key, str(self._written)) for reader in readers)]
        for each in [pool.submit(self._read, session, key) for session in (writer, *readers)]:
            each.result()
        self._note_writes(began_s, any(written))
        travelled = self._travel(sessions, key) if self.level in LEVELS else 0
        return self._count - count + travelled

    def _travel(self, sessions: Sequence[Session], key: str) -> int:
        """What a session has written at one node it sees at the next, where a keyspace promises no more than
        that. How much more than these operations it has cost."""
        first, *others = self._draw.sample(list(sessions), min(2, len(sessions)))
        self._written += 1
        self._traveller.arrive(first)
        self._write(self._traveller, key, str(self._written))
        for session in others:
            self._traveller.arrive(session)
            self._read(self._traveller, key)
        self._traveller.leave()
        return TRAVELLED * (1 + len(others))

    def _write(self, session: Client, key: str, value: str) -> bool:
        """Whether it was acknowledged."""
        if self._ask(session, "write", key, value) is None:
            return False
        self._times.setdefault(key, []).append((value, time.monotonic()))
        return True

    def _read_until(self, done: Event, session: Session, key: str) -> None:
        for number in range(READS):
            self._read(session, key)
            if done.wait(PAUSE_S * 2**number):
                return

    def _read(self, session: Client, key: str) -> None:
        began_s = time.monotonic()
        found = self._ask(session, "read", key, None)
        if found is None:
            return
        newer = [at_s for value, at_s in self._times.get(key, ()) if int(value) > int(found[0] or 0)]
        if newer and newer[0] < began_s:
            self.stale_ms = max(self.stale_ms, 1000 * (began_s - newer[0]))

    def _ask(self, session: Client, f: str, key: str, value: str | None) -> tuple[str | None] | None:
        """One operation, recorded; its result, None where there is none."""
        with self._counting:
            self._count += 1
        recorder = self._recorder
        process = recorder.process_of(session.client)
        began_s = time.monotonic()
        recorder.invoke(process, f, key, value, time_ns=time.monotonic_ns())
        try:
            if value is None:
                result = session.ask("GET", key)
            else:
                session.ask("SET", key, value, "EX", str(KEPT_S))
                result = value
        except (Refused, Unknown) as error:
            end = recorder.fail if isinstance(error, Refused) else recorder.info
            end(process, time_ns=time.monotonic_ns())
            self.trouble = f"node {session.node}: {error}"
            return None
        recorder.ok(process, result, time_ns=time.monotonic_ns())
        self._latencies.append(time.monotonic() - began_s)
        return (result,)

    def _note_writes(self, began_s: float, written: bool) -> None:
        """Whether anybody could write in the burst that began then."""
        if not written:
            self._away_since_s = self._away_since_s or began_s
        elif self._away_since_s:
            self._away_s += began_s - self._away_since_s
            self._away_since_s = 0.0

    @property
    def unavailable_s(self) -> float:
        """How long in all nobody could write."""
        since_s = self._away_since_s
        return self._away_s + (time.monotonic() - since_s if since_s else 0.0)

    def _removals(self) -> dict[int, int]:
        """By node that answers, how often it was told to remove all keys, and how many it has evicted."""
        found = {}
        for session in self._sessions:
            try:
                told = session.ask("INFO", "everything")
            except (Refused, Unknown):
                continue
            flushes = sum(int(told.get(f"cmdstat_{name}", {}).get("calls", 0)) for name in FLUSHES)
            found[session.node] = flushes + int(told.get("evicted_keys", 0))
        return found

    # -- the judge

    def judge(self) -> bool:
        """Look at all that was seen since the history began; False where a promise has just been broken."""
        history = self._recorder.history()
        models = LEVELS.get(self.level, (self.level,))
        analysis = analyse(history, "register", models=models, limits=Limits(time_ns=CHECK_LIMIT_NS))
        broken = Status.VIOLATION in analysis.models.values()
        if broken and self._removals().items() - self._removed.items():
            self._begin()  # Somebody has emptied the store, or it has made room: no promise speaks of that.
            return True
        if broken:
            self.analysis, self.broken_s = analysis, time.time()
            self._directory.mkdir(parents=True, exist_ok=True)
            self.kept = self._directory / f"{self.name}-{int(self.broken_s)}.jsonl"
            write_history(history, self.kept)
        late = time.monotonic() - self._began_s > KEPT_S / 2  # Before its keys expire.
        if broken or late or self._count >= MOST_OPERATIONS:
            self.operations += self._count
            self._begin()
        return not broken

    @property
    def verdict(self) -> Verdict:
        """As it is told to the cluster."""
        now_s = time.time()
        holds = now_s - self.broken_s > REMEMBERED_S
        latencies = sorted(self._latencies)
        return Verdict(
            keyspace=self.name,
            level=self.level,
            holds=holds,
            operations=self.operations + self._count,
            since_s=int(max(self.since_s, self.broken_s)),
            at_s=int(now_s),
            p99_ms=round(1000 * latencies[99 * len(latencies) // 100], 1) if latencies else 0.0,
            unavailable_ms=int(1000 * self.unavailable_s),
            stale_ms=int(self.stale_ms),
            history=str(self.kept) if self.kept is not None and not holds else "",
        )
