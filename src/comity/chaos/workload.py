"""Workload clients that behave like applications: unmodified redis-py, one connection each, to any node.

Each operation is recorded just before it is sent and again when it completes. Nothing is retried. After an
unknown outcome, the client continues as a new process on a new connection, because the old operation may
still take effect.
"""

import random
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import redis

from comity.chaos.cluster import connect
from comity.chaos.workload_keys import Keys, Kind
from comity.checkers.history import Outcome
from comity.checkers.recorder import Recorder
from comity.client.errors import reply_code
from comity.ops.outcomes import connection_usable, outcome_of, unexpected_error_text

PIPELINE_LENGTH = 6
KEY_KINDS = (Kind.REGISTER, Kind.COUNTER, Kind.LOG, Kind.LEDGER)
KIND_WEIGHTS = (45, 15, 15, 25)
"""The relative frequency of each of `KEY_KINDS`."""
OPERATIONS_PER_CONNECTION = 300
"""The upper bound on the random number of operations after which a client reconnects."""
RECONNECT_PAUSE_S = 0.05


@dataclass(frozen=True, slots=True)
class Step:
    """A Redis command, with the function, key and value under which the history records it."""

    f: str
    key: str
    value: Any
    command: tuple[str, ...]


class Client(threading.Thread):
    """A thread that sends random operations and records their outcomes until `finish` is called.

    It picks a random node from `addresses` when its connection fails, and also after a random number of
    operations. `pace_s` is the mean pause between operations, and `timeout_s` the reply timeout.
    """

    def __init__(
        self,
        number: int,
        addresses: Sequence[tuple[str, int]],
        keys: Keys,
        recorder: Recorder,
        *,
        seed: int,
        pace_s: float,
        timeout_s: float,
        on_outcome: Callable[[Outcome], None],
    ) -> None:
        super().__init__(name=f"client {number}", daemon=True)
        self.number = number
        self.unexpected_errors: Counter[str] = Counter()
        """Counts of the error replies that a correct server never sends, by message."""
        self.errors: Counter[str] = Counter()
        """Counts of all error replies, by message."""
        self.error: Exception | None = None
        """The exception that ended the thread, if any."""
        self._addresses = list(addresses)
        self._address_index = number % len(self._addresses)
        self._keys = keys
        self._recorder = recorder
        self._rng = random.Random(f"client {number} {seed}")
        self._mean_pause_s = pace_s
        self._timeout_s = timeout_s
        self._on_outcome = on_outcome
        self._stop_requested = threading.Event()
        self._client: redis.Redis | None = None
        self._operations_until_reconnect = 0
        self._write_count = 0

    def run(self) -> None:
        try:
            while not self._stop_requested.is_set():
                client = self._ensure_connected()
                if client is None:
                    self._stop_requested.wait(RECONNECT_PAUSE_S)
                    continue
                try:
                    self._run_operation(client)
                except redis.RedisError:
                    # redis-py failed during cleanup, after the operation was already recorded.
                    self._disconnect()
                self._stop_requested.wait(self._rng.expovariate(1 / self._mean_pause_s))
        except Exception as error:  # noqa: BLE001  # the caller re-raises it
            self.error = error
        finally:
            self._disconnect()

    def finish(self) -> None:
        """Ask the thread to stop after its current operation. This does not wait."""
        self._stop_requested.set()

    # -- connections

    def _ensure_connected(self) -> redis.Redis | None:
        """Return a connected client, or None. Connecting first keeps connection failures out of the
        history.
        """
        if self._client is not None and self._operations_until_reconnect > 0:
            self._operations_until_reconnect -= 1
            return self._client
        self._disconnect()
        host, port = self._addresses[self._address_index]
        client = connect(host, port, self._timeout_s)
        try:
            client.ping()
        except redis.RedisError:
            client.close()
            self._address_index = self._rng.randrange(len(self._addresses))
            return None
        self._client = client
        self._operations_until_reconnect = self._rng.randrange(1, OPERATIONS_PER_CONNECTION)
        return client

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None
            self._address_index = self._rng.randrange(len(self._addresses))

    # -- operations

    def _run_operation(self, client: redis.Redis) -> None:
        roll = self._rng.random()
        if roll < 0.15:
            self._compare_and_set(client, self._keys.pick(Kind.REGISTER, self._rng))
        elif roll < 0.25:
            self._pipeline(client, [self._random_step() for _ in range(PIPELINE_LENGTH)])
        else:
            step = self._random_step()
            self._record(self._history_process(), step, lambda: _send(client, step.command))

    def _random_step(self) -> Step:
        kind = self._rng.choices(KEY_KINDS, KIND_WEIGHTS)[0]
        key = self._keys.pick(kind, self._rng)
        if kind is not Kind.LEDGER and self._rng.random() < 0.35:
            return Step("GET", key, None, ("GET", key))
        if kind is Kind.COUNTER:
            return Step("INCR", key, None, ("INCR", key))
        value = self._unique_value()
        if kind is Kind.LOG:
            word = f"{value};"
            return Step("APPEND", key, word, ("APPEND", key, word))
        return Step("SET", key, value, ("SET", key, value))

    def _unique_value(self) -> str:
        self._write_count += 1
        return f"{self.number}.{self._write_count}"

    def _history_process(self, slot: int = 0) -> int:
        """Return this client's current process in the history. Each position (`slot`) in a pipeline has its
        own process.
        """
        return self._recorder.process_of((self.number, slot))

    def _compare_and_set(self, client: redis.Redis, key: str) -> None:
        """Run WATCH, GET, MULTI, SET and EXEC, recorded as a read followed by a compare-and-set."""
        with client.pipeline(transaction=True) as pipe:
            read = Step("GET", key, None, ())

            def watched_get() -> Any:
                pipe.watch(key)  # type: ignore[no-untyped-call]
                return pipe.get(key)

            found, seen = self._record(self._history_process(), read, watched_get)
            if not found:
                return
            old = seen.decode() if isinstance(seen, bytes) else None
            new = self._unique_value()

            def execute() -> Any:
                pipe.multi()
                pipe.set(key, new)
                return pipe.execute()[0]

            self._record(self._history_process(), Step("cas", key, (old, new), ()), execute)

    def _pipeline(self, client: redis.Redis, steps: Sequence[Step]) -> None:
        """Send a pipeline, and record its commands as concurrent operations of separate processes."""
        processes = [self._history_process(slot) for slot in range(len(steps))]
        with client.pipeline(transaction=False) as pipe:
            for process, step in zip(processes, steps, strict=True):
                self._invoke(process, step)
                _send(pipe, step.command)
            try:
                answers = pipe.execute(raise_on_error=False)
            except redis.RedisError as error:
                # redis-py raises a LOADING reply and discards the others, which may have been successes.
                for process in processes:
                    self._complete(process, error, is_unknown=True)
                return
        for process, answer in zip(processes, answers, strict=True):
            self._complete(process, answer)

    def _record(self, process: int, step: Step, send: Callable[[], Any]) -> tuple[bool, Any]:
        """Record one operation around a call of `send`. Return whether it succeeded, and its reply."""
        self._invoke(process, step)
        try:
            answer = send()
        except redis.RedisError as error:
            self._complete(process, error)
            return False, None
        self._complete(process, answer)
        return True, answer

    def _invoke(self, process: int, step: Step) -> None:
        """Record the invocation of an operation in the history, without sending it."""
        self._recorder.invoke(process, step.f, step.key, step.value)

    def _complete(self, process: int, answer: Any, *, is_unknown: bool = False) -> None:
        """Record an operation's outcome from its reply or exception, and disconnect if that is necessary."""
        if not isinstance(answer, Exception):
            self._recorder.ok(process, to_history_value(answer))
            self._on_outcome(Outcome.OK)
            return
        outcome = Outcome.INFO if is_unknown else outcome_of(answer)
        if outcome is Outcome.FAIL:
            self._recorder.fail(process)
        else:
            self._recorder.info(process)
        self._on_outcome(outcome)
        if code := reply_code(answer):
            self.errors[
                f"{code} {str(answer).rpartition('caused error: ')[2].removeprefix(code).strip()}"
            ] += 1
        strange = unexpected_error_text(answer)
        if strange is not None:
            self.unexpected_errors[strange] += 1
        if not connection_usable(answer):
            self._disconnect()


def _send(client: redis.Redis, command: Sequence[str]) -> Any:
    return client.execute_command(*command)  # type: ignore[no-untyped-call]


def to_history_value(answer: Any) -> Any:
    """Convert a redis-py reply to its form in a history: bytes become text, and True becomes "OK"."""
    if answer is True:
        return "OK"
    return answer.decode() if isinstance(answer, bytes) else answer
