"""Measure a cutover from Valkey to three comity nodes, under a steady load of writes.

Writers change random keys of every basic type while `comity import --follow` runs. When `comity cutover`
blocks them, they wait until it has exited, and continue at comity. Their pause lasts from the last write that
Valkey acknowledged to the first one that comity acknowledged; the table has the longest.

Afterwards, every key is read from both sides with ordinary commands, and with no code of comity. The writers'
counters must also equal the increments that Valkey acknowledged.

Use an idle machine. The exit code is 1 if a key differs, or the pause or the memory exceeds its goal.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from benchmarks import workloads
from benchmarks.load import Address, LoadFailed
from benchmarks.machine import peak_resident_bytes
from benchmarks.systems import Comity, Valkey

MAX_PAUSE_S = 2.0
MAX_MEMORY_GROWTH = 1.25
"""The limit of the importer's peak memory at the largest size, as a multiple of that at the smallest."""
WRITERS = 8
VALUE_BYTES = 100
TTL_MS = 86_400_000
BATCH_KEYS = 1000
COMITY = (sys.executable, "-m", "comity")
MOVED_PREFIX = b"moved:"
"""At comity, the writers use only such keys, so that all others can be compared."""
READS: dict[bytes, tuple[Any, ...]] = {
    b"string": ("GET",),
    b"hash": ("HGETALL",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
}


def write_to(number: int, rng: random.Random) -> tuple[Any, ...]:
    """Return a write to the key with this number. One key in five is a collection."""
    key, value, member = f"key:{number}", rng.randbytes(VALUE_BYTES), rng.randrange(100)
    collections = [
        ("HSET", key, member, value),
        ("RPUSH", key, value),
        ("SADD", key, value),
        ("ZADD", key, rng.random(), member),
    ]
    if number % 20 < len(collections):
        return collections[number % 20]
    return ("SET", key, value, "PX", TTL_MS) if number % 2 else ("SET", key, value)


def connect(address: Address) -> Any:
    """Return a client that neither repeats commands nor converts replies."""
    client = redis.Redis(*address, protocol=3, retry=Retry(NoBackoff(), 0), socket_timeout=60)
    client.response_callbacks.clear()
    return client


@dataclass
class Writer:
    """One client of the application."""

    number: int
    keys: int
    interval_s: float
    writes: int = 0
    increments: int = 0
    _rng: random.Random = field(init=False)

    def run(self, source: Address, destination: Address, moved: threading.Event) -> float:
        """Write to the source until it refuses, and once to the destination. Return the pause in seconds."""
        self._rng, due_s = random.Random(self.number), time.monotonic()
        with connect(source) as old, connect(destination) as new:
            new.ping()
            while not moved.is_set():
                acknowledged_s = time.monotonic()
                time.sleep(max(0.0, (due_s := due_s + self.interval_s) - acknowledged_s))
                try:
                    old.execute_command(*(command := self._next_write()))
                except redis.ResponseError as error:
                    if "NOREPLICAS" not in str(error):
                        raise
                    moved.wait()
                    new.set(MOVED_PREFIX + b"%d" % self.number, 1)
                    return time.monotonic() - acknowledged_s
                self.writes += 1
                self.increments += command[0] == "INCR"
        raise LoadFailed("the source's writes were never blocked")

    def _next_write(self) -> tuple[Any, ...]:
        number, choice = self._rng.randrange(self.keys), self._rng.random()
        if choice < 0.1:
            return "INCR", f"counter:{self.number}"
        if choice < 0.15:
            return "DEL", f"key:{number}"
        return ("PEXPIRE", f"key:{number}", TTL_MS) if choice < 0.2 else write_to(number, self._rng)


def all_keys(client: Any) -> Iterator[bytes]:
    """Yield a server's keys."""
    cursor = None
    while cursor != b"0":
        cursor, keys = client.execute_command("SCAN", cursor or 0, "COUNT", BATCH_KEYS)
        yield from (key for key in keys if not key.startswith(MOVED_PREFIX))


def values_of(client: Any, keys: list[bytes]) -> list[tuple[bytes, int, Any]]:
    """Return the type, expiry time and value of each key."""
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.execute_command("TYPE", key).execute_command("PEXPIRETIME", key)
    replies = pipeline.execute()
    for key, kind in zip(keys, replies[::2], strict=True):
        name, *rest = READS.get(kind, ("EXISTS",))
        pipeline.execute_command(name, key, *rest)
    rows = zip(replies[::2], replies[1::2], pipeline.execute(), strict=True)
    return [(kind, expiry, sorted(value) if kind == b"set" else value) for kind, expiry, value in rows]


def count_differences(source: Address, destination: Address, writers: list[Writer]) -> int:
    """Return the number of keys that differ, or that only one side has, and of wrong counters."""
    with connect(source) as old, connect(destination) as new:
        count = sum(int(new.get(f"counter:{each.number}") or 0) != each.increments for each in writers)
        keys = iter({*all_keys(old), *all_keys(new)})
        while batch := list(islice(keys, BATCH_KEYS)):
            count += sum(a != b for a, b in zip(values_of(old, batch), values_of(new, batch), strict=True))
    return count


class Result(NamedTuple):
    """The measurements at one size."""

    keys: int
    writes_per_s: float
    catch_up_s: float
    pause_s: float
    memory_bytes: int
    differences: int

    def row(self) -> str:
        """Return the line of the table."""
        return (
            f"| {self.keys:,} | {self.writes_per_s:,.0f} | {self.catch_up_s:.0f} s | {self.pause_s:.2f} s "
            f"| {self.memory_bytes / 2**20:.0f} MiB | {self.differences} |"
        )


def follow_until_current(importer: subprocess.Popen[bytes], hold_s: float) -> float:
    """Wait until the importer's lag is under a second, and `hold_s` more. Return the time until then."""
    assert importer.stdout is not None
    began_s = time.monotonic()
    for number, status in enumerate(map(json.loads, importer.stdout)):
        if number % 10 == 0:
            print(
                "{phase}: {copied_keys:,} keys, {changes:,} changes, lag {lag_s}".format(**status),
                file=sys.stderr,
            )
        if status["phase"] == "following" and status["lag_s"] is not None and status["lag_s"] < 1:
            catch_up_s = time.monotonic() - began_s
            time.sleep(hold_s)
            return catch_up_s
    raise LoadFailed(f"the import exited with {importer.wait()}")


def measure(keys: int, writes_per_s: int, hold_s: float) -> Result:
    """Fill Valkey, move to comity, and compare them."""
    with ExitStack() as stack:
        (old := stack.enter_context(Valkey())).start()
        (new := stack.enter_context(Comity())).start()
        source, destination, rng = old.address(), new.address(), random.Random(0)
        with old.client() as client:
            client.config_set("appendonly", "no")
            workloads.send_all(client, (write_to(number, rng) for number in range(keys)))

        writers, moved = [Writer(n, keys, WRITERS / writes_per_s) for n in range(WRITERS)], threading.Event()
        pool = stack.enter_context(ThreadPoolExecutor(WRITERS))
        stack.callback(moved.set)
        began_s, pauses = time.monotonic(), [pool.submit(w.run, source, destination, moved) for w in writers]
        urls = "redis://{}:{}".format(*source), "--url", "redis://{}:{}".format(*destination)
        environment = {**os.environ, "XDG_STATE_HOME": str(new.directory / "state")}
        command = [*COMITY, "import", *urls, "--follow", "--json"]
        importer = stack.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE))
        stack.callback(importer.kill)
        catch_up_s = follow_until_current(importer, hold_s)

        rate = sum(writer.writes for writer in writers) / (time.monotonic() - began_s)
        memory_bytes = 0
        with subprocess.Popen([*COMITY, "cutover"], env=environment, stdout=sys.stderr) as cutover:
            while cutover.poll() is None:
                memory_bytes = max(memory_bytes, peak_resident_bytes(importer.pid))
                time.sleep(0.005)
        moved.set()
        pause_s = max(pause.result() for pause in pauses)
        importer.communicate(timeout=60)
        if cutover.returncode or importer.returncode:
            raise LoadFailed(f"exit codes: {cutover.returncode} (cutover), {importer.returncode} (import)")
        differences = count_differences(source, destination, writers)
        return Result(keys, rate, catch_up_s, pause_s, memory_bytes, differences)


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.cutover",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--rate", type=int, default=1000, help="the writes per second")
    parser.add_argument("--hold", type=float, default=10.0, help="the seconds to follow before the cutover")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if min(*options.keys, options.rate, options.hold) <= 0:
        parser.error("every number must be positive")
    print("| Keys | Writes per second | First copy | Pause | Importer's memory | Differences |")
    print("|--:|--:|--:|--:|--:|--:|", flush=True)
    results = []
    for keys in sorted(options.keys):
        results.append(measure(keys, options.rate, options.hold))
        print(results[-1].row(), flush=True)
    has_grown = results[-1].memory_bytes > MAX_MEMORY_GROWTH * results[0].memory_bytes
    return int(has_grown or any(each.differences or each.pause_s >= MAX_PAUSE_S for each in results))


if __name__ == "__main__":
    sys.exit(main())
