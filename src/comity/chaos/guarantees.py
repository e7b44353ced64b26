"""Workloads that check the weaker consistency levels and every replication mode.

redis-py clients record one history per level or keyspace, which is checked against that level's consistency
models. A session is one connection: after losing it, the client reconnects to a random node and is recorded
as a new process.
"""

import json
import random
import threading
import time
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import redis

from comity.chaos.cluster import Cluster, NotConverged, connect
from comity.checkers import Analysis, Limits, Status, analyse
from comity.checkers.history import History, Outcome
from comity.checkers.inputs import write_history
from comity.checkers.models import MODELS_BY_READ_LEVEL
from comity.checkers.recorder import Recorder
from comity.ops.outcomes import outcome_of
from comity.ops.stopwatch import Stopwatch
from comity.simulator.sim_profiles import TRIALS

KEY_COUNT = 6
"""The number of keys in each register history."""
CLIENTS = 3
"""The number of clients per history, and of counter clients per keyspace that may lose writes."""
MEAN_PAUSE_S = 0.025
"""A client's mean pause between operations."""
LEVEL_TIMEOUT_S = 4.0
"""The socket timeout of the clients that test a consistency level."""
KEYSPACE_TIMEOUT_S = 7.0
"""The socket timeout of the clients that test a keyspace."""
CHECK_LIMIT_NS = 60_000_000_000
"""The time limit for checking a history."""
CREATE_TIMEOUT_S = 30.0
CONVERGE_TIMEOUT_S = 60.0

Addresses = Sequence[tuple[str, int]]


class Worker(threading.Thread):
    """A client thread that repeatedly connects to a random node and runs operations until the connection has
    to be replaced. Each connection is one session. `finish` stops the thread.
    """

    def __init__(self, name: str, addresses: Addresses, seed: int, timeout_s: float, level: str = "") -> None:
        super().__init__(name=name, daemon=True)
        self.error: Exception | None = None
        self.rng = random.Random(f"{name} {seed}")
        self.sessions = 0
        """The number of sessions (connections) begun so far."""
        self._addresses = list(addresses)
        self._timeout_s = timeout_s
        self._level = level
        self._stop_requested = threading.Event()

    @abstractmethod
    def run_operation(self, client: redis.Redis) -> bool:
        """Run one operation. Return False if the client must reconnect and start a new session."""

    def run(self) -> None:
        try:
            while not self._stop_requested.is_set():
                self.sessions += 1
                host, port = self.rng.choice(self._addresses)
                with connect(host, port, self._timeout_s) as client:
                    self._one_session(client)
                self._stop_requested.wait(MEAN_PAUSE_S)
        except Exception as error:  # noqa: BLE001  # the caller re-raises it
            self.error = error

    def _one_session(self, client: redis.Redis) -> None:
        try:
            if self._level:
                client.execute_command("COMITY.CONSISTENCY", self._level)  # type: ignore[no-untyped-call]
        except redis.RedisError:
            return
        while not self._stop_requested.is_set() and self.run_operation(client):
            self._stop_requested.wait(self.rng.expovariate(1 / MEAN_PAUSE_S))

    def finish(self) -> None:
        """Ask the thread to stop after its current operation."""
        self._stop_requested.set()


class _RegisterClient(Worker):
    """A client that reads a few keys and writes unique values to them."""

    def __init__(self, prefix: str, number: int, recorder: Recorder, *session: Any) -> None:
        super().__init__(f"{prefix} {number}", *session)
        self.prefix = prefix
        self.number = number
        self._recorder = recorder
        self._write_count = 0

    def run_operation(self, client: redis.Redis) -> bool:
        key = f"{self.prefix}{self.rng.randrange(KEY_COUNT)}"
        writes = self.rng.random() < 0.4
        if writes:
            self._write_count += 1
        value = f"{self.number}.{self._write_count}" if writes else None
        process = self._recorder.process_of((self.number, self.sessions))
        self._recorder.invoke(process, "write" if writes else "read", key, value, time_ns=time.monotonic_ns())
        try:
            answer: Any = client.set(key, str(value)) if writes else client.get(key)
        except redis.RedisError as error:
            refused = outcome_of(error) is Outcome.FAIL
            complete = self._recorder.fail if refused else self._recorder.info
            complete(process, time_ns=time.monotonic_ns())
            return refused
        result = value if writes else answer.decode() if isinstance(answer, bytes) else None
        self._recorder.ok(process, result, time_ns=time.monotonic_ns())
        return True


class _CounterClient(Worker):
    """A client that increments a private counter, to measure how many acknowledged writes a
    keyspace loses.
    """

    def __init__(self, keyspace: str, number: int, *session: Any) -> None:
        super().__init__(f"{keyspace} counter {number}", *session)
        self.keyspace = keyspace
        self.key = f"{keyspace}:counter{number}"
        self.acknowledged = 0
        self.unknown = 0
        """The number of INCRs with an unknown outcome."""

    def run_operation(self, client: redis.Redis) -> bool:
        try:
            client.incr(self.key)
        except redis.RedisError as error:
            self.unknown += outcome_of(error) is not Outcome.FAIL
            return False
        self.acknowledged += 1
        return True


def create_keyspaces(address: tuple[str, int], commands: Mapping[str, Sequence[str]]) -> None:
    """Run each keyspace's creation command, with retries. Raise `NotConverged` on timeout."""
    watch = Stopwatch()
    with connect(*address, 10.0) as client:
        for name, command in commands.items():
            while True:
                try:
                    client.execute_command(*command)
                    break
                except redis.RedisError as error:
                    if "there is a keyspace" in str(error):
                        break
                    if watch.elapsed_s() > CREATE_TIMEOUT_S:
                        raise NotConverged(f"keyspace {name} was not created: {error}") from None
                    time.sleep(0.2)


class RecordedWorkload:
    """A set of client threads, with one recorded history per consistency level or keyspace."""

    def __init__(self, names: Sequence[str]) -> None:
        self.recorders = {name: Recorder() for name in names}
        self.clients: list[Worker] = []

    def start(self) -> None:
        for client in self.clients:
            client.start()

    def finish(self) -> None:
        """Stop and join all clients, and re-raise the first client's exception, if any."""
        for client in self.clients:
            client.finish()
        for client in self.clients:
            if client.ident is not None:
                client.join()
            if client.error is not None:
                raise client.error

    def histories(self) -> dict[str, History]:
        """Return the recorded histories by level or keyspace name."""
        return {name: recorder.history() for name, recorder in self.recorders.items()}

    def save(self, history_file: Path) -> dict[str, Path]:
        """Write each recorded history to its own file next to `history_file`, and return the paths by level
        or keyspace name.
        """
        paths = {}
        for name, history in self.histories().items():
            paths[name] = history_file.with_name(f"{history_file.stem}-{name}.jsonl")
            write_history(history, paths[name])
        return paths


class LevelWorkload(RecordedWorkload):
    """A workload that uses the default keyspace at each weaker consistency level."""

    def __init__(self, addresses: Addresses, seed: int) -> None:
        super().__init__(list(MODELS_BY_READ_LEVEL))
        self.clients = [
            _RegisterClient(f"{level}-", number, recorder, addresses, seed, LEVEL_TIMEOUT_S, level)
            for level, recorder in self.recorders.items()
            for number in range(CLIENTS)
        ]


class KeyspaceWorkload(RecordedWorkload):
    """A workload that uses one keyspace per replication mode."""

    def __init__(self, addresses: Addresses, seed: int) -> None:
        super().__init__(list(TRIALS))
        self.address = addresses[0]
        """The node through which keyspaces are created and inspected."""
        session = addresses, seed, KEYSPACE_TIMEOUT_S
        lossy = [name for name, trial in TRIALS.items() if trial.loses]
        self.counters = [
            _CounterClient(name, number, *session) for name in lossy for number in range(CLIENTS)
        ]
        self.clients = [
            *(
                _RegisterClient(f"{name}:key-", number, recorder, *session)
                for name, recorder in self.recorders.items()
                for number in range(CLIENTS)
            ),
            *self.counters,
        ]

    def create(self) -> None:
        """Create the keyspaces. Raise `NotConverged` on timeout."""
        create_keyspaces(self.address, {name: trial.create_command(name) for name, trial in TRIALS.items()})

    def check_convergence(self, cluster: Cluster) -> list[str]:
        """Wait for replicas to converge, and return a message for each keyspace that should converge but does
        not. Call this after all faults are healed.
        """
        problems = []
        watch = Stopwatch()
        for name in (name for name, trial in TRIALS.items() if trial.converges):
            while len(set((found := _digests(cluster, name)).values())) != 1:
                if watch.elapsed_s() > CONVERGE_TIMEOUT_S:
                    each = ", ".join(f"node {number}: {digest[:40]}" for number, digest in found.items())
                    problems.append(f"keyspace {name}: the replicas did not converge: {each}")
                    break
                time.sleep(0.3)
        return problems

    def count_lost_writes(self) -> tuple[list[str], dict[str, str]]:
        """Count lost INCRs in the keyspaces that may lose acknowledged writes.

        Return the guarantee violations and a summary of the losses per keyspace.
        """
        problems: list[str] = []
        summaries: dict[str, str] = {}
        for name in dict.fromkeys(counter.keyspace for counter in self.counters):
            lost = acknowledged = 0
            with connect(*self.address, 10.0) as client:
                info = json.loads(client.execute_command("KEYSPACE", "INFO", name))
                for counter in (counter for counter in self.counters if counter.keyspace == name):
                    value = int(client.get(counter.key) or 0)
                    lost += max(0, counter.acknowledged - value)
                    acknowledged += counter.acknowledged
                    if value > counter.acknowledged + counter.unknown:
                        problems.append(f"{counter.key} is {value}, more than the number of INCRs sent")
            failovers = info["view"]["epoch"] - 1
            bound = info["here"].get("loss_bound_entries", 0)
            words = f"{acknowledged:,} acknowledged INCRs, {lost} lost in {failovers} failovers"
            summaries[name] = f"{words}; documented limit: {bound} entries per failover" if bound else words
            if bound and lost > bound * max(1, failovers) * CLIENTS:
                problems.append(
                    f"keyspace {name} lost more writes than its guarantee allows: {summaries[name]}"
                )
        return problems, summaries


def check_guarantees(histories: Mapping[str, History]) -> dict[str, Analysis]:
    """Check each history against the consistency models that its level or keyspace guarantees."""
    limits = Limits(time_ns=CHECK_LIMIT_NS)
    return {
        name: analyse(
            history,
            DATA_TYPE_BY_HISTORY.get(name, "register"),
            models=_guaranteed_models(name),
            limits=limits,
            convergence=False,
        )
        for name, history in histories.items()
    }


DATA_TYPE_BY_HISTORY = {"transactions": "list-append"}
"""The data type of each history that is not a register history."""


def _guaranteed_models(name: str) -> Sequence[str]:
    if name in DATA_TYPE_BY_HISTORY:
        return ("strict-serializable",)
    level = TRIALS[name].level if name in TRIALS else name
    return MODELS_BY_READ_LEVEL.get(level, (level,))


def violation_messages(what: str, analyses: Mapping[str, Analysis]) -> list[str]:
    """Return a message for each violated model. `what` is the message prefix: "level" or "keyspace"."""
    return [
        f"{what} {name}: not {model}. {analysis.explanation}"
        for name, analysis in analyses.items()
        for model, status in analysis.models.items()
        if status is Status.VIOLATION
    ]


def _digests(cluster: Cluster, keyspace: str) -> dict[int, str]:
    """Return each node's digest of the keyspace, or an error message for a node that fails to reply."""
    found = {}
    for node in cluster.nodes:
        try:
            with node.client(10.0) as client:
                digest: Any = client.execute_command("COMITY.DIGEST", keyspace)[1]
                found[node.number] = digest.decode() if isinstance(digest, bytes) else str(digest)
        except redis.RedisError as error:
            found[node.number] = f"{node.number}: {error}"
    return found
