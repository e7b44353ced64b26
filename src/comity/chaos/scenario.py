"""The main workload of a chaos run: clients that record a history while faults are injected.

The steps are separate calls, so that `comity chaos` can run a nemesis between them and `comity demo` can
follow a script:

    with Workload(addresses, ...) as workload:
        workload.start()
        ...                         # inject faults
        workload.finish()
        workload.read_everything()  # record the final value of every key
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import BinaryIO

import redis

from comity.chaos.cluster import NotConverged, connect
from comity.chaos.workload import Client, to_history_value
from comity.chaos.workload_keys import Keys
from comity.checkers.history import History, Outcome
from comity.checkers.inputs import JsonLinesWriter
from comity.checkers.recorder import Recorder
from comity.ops.stopwatch import Stopwatch

READ_BATCH_SIZE = 500
READ_TIMEOUT_S = 60.0
"""How long the final reads keep being retried."""
TIMEOUTS_S = (2.0, 7.0)
"""Client timeouts: one shorter and one longer than the node's own request deadline."""


class Workload:
    """A set of clients, their recorded history, and the final value of every key.

    `addresses` lists every node's (host, port). `rate` limits the total operations per second. The history is
    streamed to `history_file`. All keys start with `prefix`.
    """

    def __init__(
        self,
        addresses: Sequence[tuple[str, int]],
        *,
        clients: int,
        rate: float,
        seed: int,
        history_file: Path | None = None,
        timeouts_s: Sequence[float] = TIMEOUTS_S,
        prefix: str = "",
    ) -> None:
        self.addresses = list(addresses)
        self.history_file = history_file
        self.began_ns = time.monotonic_ns()
        self.final_values: dict[str, str | None] = {}
        self.counts: Counter[Outcome] = Counter()
        self._stream: BinaryIO | None = history_file.open("wb") if history_file else None
        self._writer = JsonLinesWriter(self._stream) if self._stream else None
        self._recorder = Recorder(self._writer.write if self._writer else None, time.monotonic_ns)
        self._count_lock = threading.Lock()
        keys = Keys(prefix=prefix)
        self._clients = [
            Client(
                number,
                self.addresses,
                keys,
                self._recorder,
                seed=seed,
                pace_s=clients / rate,
                timeout_s=timeouts_s[number % len(timeouts_s)],
                on_outcome=self._count_outcome,
            )
            for number in range(clients)
        ]

    def __enter__(self) -> Workload:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for client in self._clients:
            client.finish()
        if self._stream is not None:
            self._stream.close()

    def _count_outcome(self, outcome: Outcome) -> None:
        with self._count_lock:
            self.counts[outcome] += 1

    def record_fault(self, fault: str, detail: str) -> None:
        """Record a fault event in the history."""
        self._recorder.fault(fault, detail)

    def start(self) -> None:
        """Start the client threads."""
        self.began_ns = time.monotonic_ns()
        for client in self._clients:
            client.start()

    def finish(self) -> None:
        """Stop and join all clients, and re-raise the first client's exception, if any."""
        for client in self._clients:
            client.finish()
        for client in self._clients:
            if client.ident is not None:
                client.join()
        for client in self._clients:
            if client.error is not None:
                raise client.error

    def history(self) -> History:
        """Return all operations recorded so far, including any final reads."""
        return self._recorder.history()

    def unexpected_errors(self) -> Counter[str]:
        """Count the error replies that clients received although a correct server never sends them."""
        total: Counter[str] = Counter()
        for client in self._clients:
            total += client.unexpected_errors
        return total

    def errors(self) -> Counter[str]:
        """Count all error replies by message."""
        return sum((client.errors for client in self._clients), Counter())

    def read_everything(self, progress: Callable[[int, int], None] | None = None) -> None:
        """Read and record the final value of every key, in batches spread over the nodes.

        Raise `NotConverged` if reads still fail after `READ_TIMEOUT_S`.
        """
        keys = list(dict.fromkeys(str(operation.key) for operation in self.history().operations))
        watch = Stopwatch()
        start = turn = 0
        while start < len(keys):
            chunk = keys[start : start + READ_BATCH_SIZE]
            host, port = self.addresses[turn % len(self.addresses)]
            turn += 1
            try:
                self._read(host, port, chunk)
            except redis.RedisError as error:
                if watch.elapsed_s() > READ_TIMEOUT_S:
                    raise NotConverged(
                        f"reads on {host}:{port} still fail after all faults were healed: {error}"
                    ) from None
                time.sleep(0.2)
                continue
            start += len(chunk)
            if progress is not None:
                progress(start, len(keys))

    def _read(self, host: str, port: int, keys: Sequence[str]) -> None:
        """Send one MGET, and record it as concurrent single-key reads by separate processes."""
        with connect(host, port, 10.0) as client:
            client.ping()
            processes = [self._recorder.process_of(("reader", place)) for place in range(len(keys))]
            for process, key in zip(processes, keys, strict=True):
                self._recorder.invoke(process, "GET", key)
            try:
                values = client.mget(keys)
            except redis.RedisError:
                for process in processes:
                    self._recorder.info(process)
                raise
            assert isinstance(values, list)
            for process, key, value in zip(processes, keys, values, strict=True):
                self.final_values[key] = to_history_value(value)
                self._recorder.ok(process, to_history_value(value))
