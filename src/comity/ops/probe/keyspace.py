"""Probes one keyspace: reads and writes a few keys through several nodes, and checks the history."""

import random
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Executor
from contextlib import suppress
from pathlib import Path
from threading import Event, Lock

from comity.checkers import Analysis, Limits, Recorder, Status, analyse
from comity.checkers.inputs import JsonLinesWriter
from comity.checkers.models import MODELS_BY_READ_LEVEL
from comity.formats.keyspace_names import key_prefix
from comity.node.runtime.messages.core import Verdict
from comity.ops.probe.sessions import DefiniteFailureError, IndeterminateError, RoamingSession, Session
from comity.store.state.probe_keys import make_probe_key
from comity.system.files import replacing

Client = Session | RoamingSession
KEYS_PER_HISTORY = 4
WRITES_PER_BURST = 2
"""The number of sequential writes through one node in each call of `KeyspaceProbe.burst`."""
MAX_READS_PER_NODE = 12
"""The maximum number of reads through each reading node while the writes of `KeyspaceProbe.burst` are
running.
"""
FIRST_READ_PAUSE_S = 0.001
"""The first pause between the reads that run concurrently with a write. It doubles each time, so that the
reads also span a slow write.
"""
ROAMING_COST = 3
"""The extra cost for rate limiting, in operations, of moving a client session to another node: a new
connection, and two commands that set and fetch the session token.
"""
NODES_PER_BURST = 3
"""The maximum number of nodes that write or read concurrently in one call of `KeyspaceProbe.burst`."""
MAX_HISTORY_OPERATIONS = 400
"""The length at which a history ends and a new one starts with fresh keys."""
KEY_TTL_S = 600
"""The TTL of the probe's keys, which removes those that it has not deleted."""
VIOLATION_RETENTION_S = 3600
"""How long after its latest violation a keyspace is still reported as violating its consistency level."""
CHECK_LIMIT_NS = 5_000_000_000
"""The time limit for checking one history."""
MAX_LATENCY_SAMPLES = 1000


class KeyspaceProbe:
    """Generates operations on one keyspace and checks them against its consistency level.

    Histories with a violation are saved in `directory`.
    """

    def __init__(self, name: str, level: str, directory: Path) -> None:
        self.name = name
        self.level = level
        self.operations = 0
        """The number of operations in earlier histories, without those discarded after a flush or
        eviction.
        """
        self.since_s = time.time()
        self.violation_at_s = 0.0
        self.analysis: Analysis | None = None
        """The analysis of the latest violation."""
        self.history_path: Path | None = None
        """The file with the history of the latest violation."""
        self._past_outages_s = 0.0
        """The total duration of past write outages."""
        self._outage_since_s = 0.0
        """The start of the current write outage, or 0 if a write succeeded in the latest attempt."""
        self.max_staleness_ms = 0.0
        """The longest time by which a read began after the acknowledgement of a write that it missed."""
        self.last_error = ""
        """The error message of the last failed operation."""
        self.failures = 0
        """The number of operations that failed or have an unknown outcome."""
        self._prefix = f"{key_prefix(name).decode()}{time.time_ns():x}"
        self._keys: list[str] = []
        """The keys of the current history."""
        self._old_keys: list[str] = []
        """The keys of the previous history, until they are deleted."""
        self._directory = directory
        self._history_number = 0
        self._latencies: deque[float] = deque(maxlen=MAX_LATENCY_SAMPLES)
        self._rng = random.Random(self._prefix)
        self._sessions: Sequence[Session] = ()
        self._roaming = RoamingSession()
        self._count_lock = Lock()
        self._load_last_violation()
        self._start_history()

    def _load_last_violation(self) -> None:
        """Load the time and history path of the latest violation that an earlier probe saved for this
        keyspace.
        """
        for path in self._directory.glob("*.jsonl"):
            name, _, when = path.stem.rpartition("-")
            if name == self.name and when.isdigit() and float(when) > self.violation_at_s:
                self.violation_at_s, self.history_path = float(when), path

    def _start_history(self) -> None:
        """Start a new history with fresh keys, so that unknown outcomes on the old keys do not affect it."""
        self._history_number += 1
        stems = [f"{self._prefix}-{self._history_number}-{number}" for number in range(KEYS_PER_HISTORY)]
        self._old_keys, self._keys = self._keys, [make_probe_key(stem.encode()).decode() for stem in stems]
        self._recorder = Recorder(clock_ns=time.monotonic_ns)
        self._history_operations = 0
        self._began_s = time.monotonic()
        self._removals_at_start: dict[int, int] = {}
        """Each node's count of flushes and evictions at the start of the history."""
        self._last_value = 0
        self._acknowledged_writes: dict[str, list[tuple[str, float]]] = {}
        self._last_writer_by_key: dict[str, int] = {}

    # -- workload

    def burst(self, sessions: Sequence[Session], pool: Executor) -> int:
        """Write a key through one node while reading it through others, then read it through all of those
        nodes.

        The concurrent reads catch transient violations. Return the cost in operations, for rate limiting.
        """
        self._sessions = sessions
        if not self._history_operations:
            self._removals_at_start = self._query_removal_counts()
        chosen = self._rng.sample(list(sessions), min(NODES_PER_BURST, len(sessions)))
        key = self._rng.choice(self._keys)
        if self._rng.random() < 0.5:  # Prefer the key's last writer, which may use a fast path.
            chosen.sort(key=lambda session: session.node != self._last_writer_by_key.get(key))
        writer, *readers = chosen
        self._last_writer_by_key[key] = writer.node
        began_s, count = time.monotonic(), self._history_operations
        values = [str(self._last_value + number + 1) for number in range(WRITES_PER_BURST)]
        self._last_value += WRITES_PER_BURST
        done = Event()
        under_way = [pool.submit(self._read_until, done, reader, key) for reader in readers]
        try:
            # Read only sometimes: a read that times out on a partitioned node would delay the writes.
            if self._rng.random() < 0.5:
                self._read(writer, key)  # The earlier value must still be there.
            written = [self._write(writer, key, value) for value in values]
        finally:
            done.set()
        for each in under_way:
            each.result()
        if not any(written):  # Try the other nodes, to tell a failed node from an outage.
            self._last_value += 1
            written = [any(self._write(reader, key, str(self._last_value)) for reader in readers)]
        for each in [pool.submit(self._read, session, key) for session in (writer, *readers)]:
            each.result()
        self._track_outage(began_s, any(written))
        if self._old_keys and all(written):
            with suppress(DefiniteFailureError, IndeterminateError):  # The key then expires instead.
                writer.execute("DEL", self._old_keys.pop())
        travelled = self._test_session_guarantees(sessions, key) if self.level in MODELS_BY_READ_LEVEL else 0
        return self._history_operations - count + travelled

    def _test_session_guarantees(self, sessions: Sequence[Session], key: str) -> int:
        """Write through one node and read through another in the same session, to test session guarantees.

        Return the extra cost in operations, beyond the write and the read.
        """
        first, *others = self._rng.sample(list(sessions), min(2, len(sessions)))
        self._last_value += 1
        self._roaming.move_to(first)
        self._write(self._roaming, key, str(self._last_value))
        for session in others:
            self._roaming.move_to(session)
            self._read(self._roaming, key)
        self._roaming.close()
        return ROAMING_COST * (1 + len(others))

    def _write(self, session: Client, key: str, value: str) -> bool:
        """Write a value and return whether the write was acknowledged."""
        if self._execute(session, "write", key, value) is None:
            return False
        self._acknowledged_writes.setdefault(key, []).append((value, time.monotonic()))
        return True

    def _read_until(self, done: Event, session: Session, key: str) -> None:
        for number in range(MAX_READS_PER_NODE):
            self._read(session, key)
            if done.wait(FIRST_READ_PAUSE_S * 2**number):
                return

    def _read(self, session: Client, key: str) -> None:
        began_s = time.monotonic()
        found = self._execute(session, "read", key, None)
        if found is None:
            return
        newer = [
            at_s for value, at_s in self._acknowledged_writes.get(key, ()) if int(value) > int(found[0] or 0)
        ]
        if newer and newer[0] < began_s:
            self.max_staleness_ms = max(self.max_staleness_ms, 1000 * (began_s - newer[0]))

    def _execute(self, session: Client, f: str, key: str, value: str | None) -> tuple[str | None] | None:
        """Execute and record a read or write. Return its result in a 1-tuple, or None if it failed or its
        outcome is unknown.
        """
        with self._count_lock:
            self._history_operations += 1
        recorder = self._recorder
        process = recorder.process_of(session.client)
        began_s = time.monotonic()
        recorder.invoke(process, f, key, value)
        try:
            if value is None:
                result = session.execute("GET", key)
            else:
                session.execute("SET", key, value, "EX", str(KEY_TTL_S))
                result = value
        except (DefiniteFailureError, IndeterminateError) as error:
            end = recorder.fail if isinstance(error, DefiniteFailureError) else recorder.info
            end(process)
            self.last_error = f"node {session.node}: {error}"
            with self._count_lock:
                self.failures += 1
            return None
        recorder.ok(process, result)
        self._latencies.append(time.monotonic() - began_s)
        return (result,)

    def _track_outage(self, began_s: float, written: bool) -> None:
        """Update the outage time, given whether any write succeeded in the burst that started at
        `began_s`.
        """
        if not written:
            self._outage_since_s = self._outage_since_s or began_s
        elif self._outage_since_s:
            self._past_outages_s += began_s - self._outage_since_s
            self._outage_since_s = 0.0

    @property
    def unavailable_s(self) -> float:
        """The total time during which no write succeeded, including a current outage."""
        since_s = self._outage_since_s
        return self._past_outages_s + (time.monotonic() - since_s if since_s else 0.0)

    def _query_removal_counts(self) -> dict[int, int]:
        """Return each responding node's `flush_events`, which change when keys may have been removed."""
        found = {}
        for session in self._sessions:
            try:
                info = session.execute("INFO", "everything")
            except DefiniteFailureError, IndeterminateError:
                continue
            found[session.node] = int(info["flush_events"])
        return found

    # -- checking

    def check(self) -> bool:
        """Check the current history. If it has a violation, save the history and return False.

        A violation is ignored if a flush or eviction may have caused it. Start a new history after any
        violation, or when the current one is too long or too old.
        """
        history = self._recorder.history()
        models = MODELS_BY_READ_LEVEL.get(self.level, (self.level,))
        limits = Limits(time_ns=CHECK_LIMIT_NS)
        analysis = analyse(history, "register", models=models, limits=limits, convergence=False)
        broken = Status.VIOLATION in analysis.models.values()
        if broken and self._query_removal_counts().items() - self._removals_at_start.items():
            self._start_history()  # A flush or eviction may have removed the keys, which is not a violation.
            return True
        if broken:
            self.analysis, self.violation_at_s = analysis, time.time()
            self._directory.mkdir(parents=True, exist_ok=True)
            self.history_path = self._directory / f"{self.name}-{int(self.violation_at_s)}.jsonl"
            # A partial history would lack the violation, and pass `comity check`.
            with replacing(self.history_path, 0o666) as file:
                writer = JsonLinesWriter(file)
                for event in history.events():
                    writer.write(event)
        late = time.monotonic() - self._began_s > KEY_TTL_S / 2  # Start a new history before the keys expire.
        if broken or late or self._history_operations >= MAX_HISTORY_OPERATIONS:
            self.operations += self._history_operations
            self._start_history()
        return not broken

    @property
    def verdict(self) -> Verdict:
        """The verdict to report to the nodes."""
        now_s = time.time()
        holds = now_s - self.violation_at_s > VIOLATION_RETENTION_S
        latencies = sorted(self._latencies)
        return Verdict(
            keyspace=self.name,
            level=self.level,
            holds=holds,
            operations=self.operations + self._history_operations,
            since_s=int(max(self.since_s, self.violation_at_s)),
            at_s=int(now_s),
            p99_ms=round(1000 * latencies[99 * len(latencies) // 100], 1) if latencies else 0.0,
            unavailable_ms=int(1000 * self.unavailable_s),
            stale_ms=int(self.max_staleness_ms),
            history=str(self.history_path) if self.history_path is not None and not holds else "",
        )
