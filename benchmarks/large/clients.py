"""The steady reader and writer. They have their own process, so the other work cannot delay their clocks."""

import multiprocessing
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection as Pipe

import hiredis

from benchmarks.cliffs.connection import Connection
from benchmarks.sizing.data import DataSet, WrongData

PAUSE_S, TIMEOUT_S = 0.01, 120.0
WRITTEN_KEYS = [b"steady:%d" % number for number in range(1000)]
"""The writer sets these keys in turn, each to the time of the write in nanoseconds."""
DELETED_DIGIT, EXPIRED_DIGIT = 0, 1
"""The last digit of the numbers of the keys that are deleted, and of those that expire."""


@dataclass
class Experience:
    """What clients saw during a stage."""

    requests: int = 0
    longest_wait_s: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)

    def add(self, other: Experience) -> None:
        """Include another client's requests."""
        self.requests += other.requests
        self.longest_wait_s = max(self.longest_wait_s, other.longest_wait_s)
        self.errors += other.errors


def is_lasting(number: int) -> bool:
    """Return whether the key with this number stays until the flush."""
    return number % 10 not in (DELETED_DIGIT, EXPIRED_DIGIT)


@contextmanager
def steady_clients(port: int, data: DataSet, seen: Experience, *, is_complete: bool) -> Iterator[None]:
    """Run the clients beside a block, and add to `seen`. If `is_complete`, a missing key is an error."""
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run_clients, args=(port, data, is_complete, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        yield
    finally:
        ours.send("stop")
        for experience in ours.recv():
            seen.add(experience)
        process.join()


def _run_clients(port: int, data: DataSet, is_complete: bool, pipe: Pipe) -> None:
    choices, stop = random.Random(), threading.Event()

    def read(connection: Connection, _: int) -> None:
        while not is_lasting(number := choices.randrange(data.keys)):
            pass
        _name, key, value = data.write_of(number)
        found = connection("GET", key)
        if found != value and (found is not None or is_complete):
            raise WrongData(f"a value is {'wrong' if found else 'missing'}")

    def write(connection: Connection, count: int) -> None:
        connection("SET", WRITTEN_KEYS[count % len(WRITTEN_KEYS)], time.time_ns())

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(_repeat, port, request, stop) for request in (read, write)]
        multiprocessing.connection.wait([pipe, multiprocessing.parent_process().sentinel])  # type: ignore[union-attr]
        stop.set()
        pipe.send([client.result() for client in clients])


def _repeat(port: int, request: Callable[[Connection, int], None], stop: threading.Event) -> Experience:
    seen, connection = Experience(), None
    while not (seen.requests and stop.wait(PAUSE_S)):
        began_s = time.monotonic()
        try:
            connection = connection or Connection(port, timeout_s=TIMEOUT_S)
            request(connection, seen.requests)
        except (hiredis.ReplyError, WrongData) as error:
            seen.errors[str(error)[:60]] += 1
        except OSError as error:
            seen.errors[type(error).__name__] += 1
            connection = None
        seen.add(Experience(1, time.monotonic() - began_s))
    return seen
