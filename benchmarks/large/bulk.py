"""The client that loads, deletes, expires and compares many keys."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import chain
from typing import Any

import hiredis

from benchmarks.cliffs.connection import Command, Connection
from benchmarks.large.clients import DELETED_DIGIT, EXPIRED_DIGIT, TIMEOUT_S, WRITTEN_KEYS, Experience
from benchmarks.sizing.data import TRANSIENT, DataSet, WrongData

LOADERS, LOAD_BATCH_BYTES = 3, 500_000
SCAN_COUNT, COMPARE_COUNT, EXPIRE_BATCH = 2000, 500, 200
TRIAL_SHARE, DEADLINE_MARGIN = 0.05, 1.5
"""Setting TTLs is timed on this share of the keys. The deadline leaves this multiple of the estimate."""
MIN_SHARE_IN_TIME = 0.9


class Bulk:
    """Records results in `seen`, like the steady clients, and calls `sample` between its requests."""

    def __init__(self, port: int, data: DataSet, seen: Experience, sample: Callable[[], None]) -> None:
        self._port, self._data, self._seen, self._sample = port, data, seen, sample

    def load(self) -> None:
        """Write all keys, over several connections, so that the node never waits for the next batch."""
        batches = list(self._data.batches(range(self._data.keys), LOAD_BATCH_BYTES))

        def write(share: int) -> Experience:
            seen = Experience()
            with closing(Connection(self._port)) as connection:
                for numbers in batches[share::LOADERS]:
                    pairs = chain.from_iterable(write[1:] for write in map(self._data.write_of, numbers))
                    _execute(connection, [(b"MSET", *pairs)], seen)
                    if not share:
                        self._sample()
            return seen

        with ThreadPoolExecutor(LOADERS) as pool:
            for seen in pool.map(write, range(LOADERS)):
                self._seen.add(seen)

    def delete_tenth(self) -> None:
        """Find a tenth of the keys with SCAN, and UNLINK them."""
        cursor, options = b"0", ("MATCH", f"data:*{DELETED_DIGIT}", "COUNT", SCAN_COUNT)
        with closing(Connection(self._port)) as connection:
            while True:
                ((cursor, keys),) = _execute(connection, [("SCAN", cursor, *options)], self._seen)
                if keys:
                    _execute(connection, [("UNLINK", *keys)], self._seen)
                self._sample()
                if cursor == b"0":
                    return

    def expire_tenth(self) -> tuple[float, int]:
        """Give another tenth one deadline. Return it as a Unix time, and how many keys got it in time."""
        numbers = range(EXPIRED_DIGIT, self._data.keys, 10)
        trial, began_s = numbers[: int(len(numbers) * TRIAL_SHARE) + 1], time.time()
        tried = sum(self._expire(trial, began_s + 86_400))
        deadline_s = time.time() + 2 + (time.time() - began_s) * len(numbers) / tried * DEADLINE_MARGIN
        in_time = sum(count for count in self._expire(numbers, deadline_s) if time.time() < deadline_s)
        return deadline_s, in_time

    def _expire(self, numbers: Sequence[int], deadline_s: float) -> Iterator[int]:
        with closing(Connection(self._port)) as connection:
            for start in range(0, len(numbers), EXPIRE_BATCH):
                keys = keys_of(self._data, numbers[start : start + EXPIRE_BATCH])
                _execute(connection, [("PEXPIREAT", key, int(deadline_s * 1000)) for key in keys], self._seen)
                self._sample()
                yield len(keys)


def compare_all(port: int, data: DataSet, is_live: Callable[[int], bool], sample: Callable[[], None]) -> None:
    """Raise `WrongData` unless a node has exactly the live keys, apart from those of the steady writer.

    The keys are read in the order of SCAN, which is that of the disk. COMITY.DIGEST cannot compare two
    clusters, because it also covers their clocks.
    """
    cursor, is_found, written = b"0", bytearray(data.keys), set(WRITTEN_KEYS)
    with closing(Connection(port)) as connection:
        while True:
            cursor, listed = connection("SCAN", cursor, "COUNT", COMPARE_COUNT)
            if keys := [key for key in listed if key not in written]:
                connection.send([("MGET", *keys)])
                numbers = [_number_of(key, data, is_live) for key in keys]
                expected = [data.write_of(number)[1:] for number in numbers]
                while not (replies := connection.receive()):
                    pass
                for number, wanted, key, value in zip(numbers, expected, keys, replies[0], strict=True):
                    if (key, value) != wanted:
                        raise WrongData(f"{key!r} is wrong")
                    is_found[number] = 1
            sample()
            if cursor == b"0":
                break
    if missing := sum(is_live(number) and not found for number, found in enumerate(is_found)):
        raise WrongData(f"{missing:,} keys are missing")


def _number_of(key: bytes, data: DataSet, is_live: Callable[[int], bool]) -> int:
    digits = key.removeprefix(b"data:")
    if not (digits.isdigit() and int(digits) < data.keys and is_live(int(digits))):
        raise WrongData(f"{key!r} should not exist")
    return int(digits)


def keys_of(data: DataSet, numbers: Iterable[int]) -> list[bytes]:
    """Return the keys with these numbers."""
    return [data.write_of(number)[1] for number in numbers]


def _execute(connection: Connection, commands: Sequence[Command], seen: Experience) -> list[Any]:
    """Send an idempotent pipeline until it gets no error, and record every attempt."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        began_s = time.monotonic()
        connection.send(commands)
        replies: list[Any] = []
        while len(replies) < len(commands):
            replies += connection.receive(with_errors=True)
        seen.add(Experience(len(commands), time.monotonic() - began_s))
        errors = [str(reply)[:60] for reply in replies if isinstance(reply, hiredis.ReplyError)]
        if not errors:
            return replies
        seen.errors.update(errors)
        if time.monotonic() > deadline_s or not all(error.startswith(TRANSIENT) for error in errors):
            raise WrongData(f"a bulk request failed: {min(errors)}")
        time.sleep(0.1)
