"""The chaos run for other systems, whose clients use each system's own driver.

Every second client only reads, because writers block while a system waits for its replicas, and reads during
that time are the most revealing. Nothing is retried, and every error is recorded as an unknown outcome.
"""

import itertools
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any

from comity.chaos.cluster import NotConverged
from comity.chaos.faults import COOLDOWN_S, FaultEvent, Nemesis
from comity.chaos.run import Run
from comity.chaos.scenario import READ_TIMEOUT_S
from comity.chaos.targets.anomalies import ANOMALIES, anomalies
from comity.chaos.targets.target import Connection, Target
from comity.chaos.verdict import Evidence, RunVerdict, check_run
from comity.chaos.workload import OPERATIONS_PER_CONNECTION
from comity.chaos.workload_keys import Keys, Kind
from comity.checkers.inputs import JsonLinesWriter
from comity.checkers.recorder import Recorder

RECONNECT_PAUSE_S = 0.2


class Clients:
    """A pool of `count` clients that together send about `rate` operations per second, or fewer if replies
    are slow.
    """

    def __init__(self, target: Target, recorder: Recorder, count: int, rate: float, seed: int) -> None:
        self._target = target
        self._recorder = recorder
        self._rngs = [random.Random(f"client {number} {seed}") for number in range(count)]
        self._rate = rate / count
        """The operations per second of each client."""
        self._keys = Keys()
        self._values = itertools.count(1)
        self._recent_ledger_keys: deque[str] = deque(maxlen=count)
        """The write-once keys that were written most recently, whether or not the writes were
        acknowledged.
        """
        self._stop_requested = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the clients for the duration of the `with` block, and re-raise any client's exception."""
        with ThreadPoolExecutor(len(self._rngs), "client") as pool:
            try:
                ends = pool.map(self._run_client, self._rngs, itertools.cycle((False, True)))
                yield
            finally:
                self._stop_requested.set()
            list(ends)

    def _run_client(self, rng: random.Random, reader: bool) -> None:
        step = self._read if reader else self._write
        while not self._stop_requested.wait(RECONNECT_PAUSE_S):
            with suppress(ConnectionError), closing(self._target.connect(rng, reader)) as connection:
                # Check the connection first, so that a failure to connect is not recorded.
                connection.get("probe")
                for _ in range(rng.randrange(1, OPERATIONS_PER_CONNECTION)):
                    if self._stop_requested.wait(rng.expovariate(self._rate)):
                        return
                    step(connection, rng)

    def _read(self, connection: Connection, rng: random.Random) -> None:
        if self._recent_ledger_keys and rng.random() < 0.7:
            self._get(
                connection,
                self._recent_ledger_keys[-1] if rng.random() < 0.5 else rng.choice(self._recent_ledger_keys),
            )
        else:
            self._get(connection, self._keys.pick(Kind.REGISTER, rng))

    def _write(self, connection: Connection, rng: random.Random) -> None:
        kind = Kind.LEDGER if rng.random() < 0.6 else Kind.REGISTER
        key, new = self._keys.pick(kind, rng), str(next(self._values))
        if kind is Kind.LEDGER:
            self._recent_ledger_keys.append(key)
        elif rng.random() < 0.5 and (old := self._get(connection, key)) is not None:
            self._stop_requested.wait(rng.expovariate(self._rate))
            self._record("cas", key, (old, new), lambda: connection.swap(key, old, new))
            return
        self._record("SET", key, new, lambda: connection.set(key, new))

    def _get(self, connection: Connection, key: str) -> str | None:
        found: str | None = self._record("GET", key, None, lambda: connection.get(key))
        return found

    def _record(self, f: str, key: str, value: object, send: Callable[[], object]) -> Any:
        """Run `send` and record it as operation `f`. A result of False is a failed compare-and-set."""
        recorder = self._recorder
        process = recorder.process_of(threading.current_thread())
        recorder.invoke(process, f, key, value)
        try:
            answer = send()
        except ConnectionError:
            recorder.info(process)
            raise
        if answer is False:
            recorder.fail(process)
        else:
            recorder.ok(process, answer if f == "GET" else "OK")
        return answer

    def read_everything(self) -> dict[str, str | None]:
        """Read and return every key's final value, with the system's most consistent kind of read. Raise
        `NotConverged` after `READ_TIMEOUT_S` without a reply.
        """
        left = list(dict.fromkeys(operation.key for operation in self._recorder.history().operations))
        final, answered = {}, time.monotonic()
        while left:
            try:
                with closing(self._target.connect(self._rngs[0], False)) as connection:
                    while left:
                        found = self._get(connection, left[-1])
                        final[left.pop()], answered = found, time.monotonic()
            except ConnectionError as error:
                if time.monotonic() > answered + READ_TIMEOUT_S:
                    raise NotConverged(f"reads still fail after all faults were healed: {error}") from None
                time.sleep(RECONNECT_PAUSE_S)
        return final


class TargetRun(Run):
    """A chaos run against a running cluster of another system."""

    cluster: Target
    valid_suffix = "linearizable, and no acknowledged write was lost"
    violation_suffix = " of linearizability, which these settings may not guarantee"

    def execute(self, seconds: float) -> RunVerdict:
        target = self.cluster
        settings = " ".join(f"{name}={value}" for name, value in target.settings.items())
        self.console.print(f"{target.version()} with {settings}")
        self.print_configuration()
        with self.history_file.open("wb") as stream, self.progress() as progress:
            recorder = Recorder(JsonLinesWriter(stream).write, time.monotonic_ns)
            task = progress.add_task("chaos", total=seconds, status="")

            def note(event: FaultEvent) -> None:
                kind = "heal" if event.healed_ns else event.kind
                recorder.fault(kind, event.detail, time_ns=event.healed_ns or event.began_ns)
                progress.update(task, status=f"{len(self.events)} faults; {kind} ({event.detail})")

            clients = Clients(target, recorder, self.clients, self.rate, self.seed)
            nemesis = Nemesis(target, self.families, self.seed, note, target.faults())
            self.events = nemesis.events
            with clients.running():
                began = time.monotonic()
                nemesis.start()
                try:
                    while (passed := time.monotonic() - began) < seconds and nemesis.is_alive():
                        progress.update(task, completed=passed)
                        time.sleep(0.1)
                finally:
                    nemesis.finish()
                if nemesis.error is not None:
                    raise nemesis.error
                missed = nemesis.recoveries_missed + self.wait_for_recovery()
                time.sleep(COOLDOWN_S)
            progress.add_task("reading every key and checking the history", total=None, status="")
            final = clients.read_everything()
            history = recorder.history()
            self.counts = Counter(operation.outcome for operation in history.operations)
            self.anomalies = anomalies(history, final)
            summaries = {name: f"{count:,} {ANOMALIES[name]}" for name, count in self.anomalies.items()}
            faults = [(event.began_ns, event.healed_ns) for event in self.events]
            return check_run(
                Evidence(
                    history, final, crashes=nemesis.crashes, missed=missed, faults=faults, losses=summaries
                )
            )

    def to_json(self, judgement: RunVerdict) -> dict[str, object]:
        """Return the result, with the target's version, settings and anomaly counts."""
        target = {"version": self.cluster.version(), "settings": self.cluster.settings}
        return super().to_json(judgement) | {"target": target, "anomalies": self.anomalies}
