"""Measure what age costs: two stores hold the same live data, but much more has passed through one before.

A figure is the CPU time of all nodes in ms, as the median of several rounds, or a size in MB. Frequent
flushes stand in for a longer life. The exit code is 1 if a row is over twice as high in the aged store.
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from pathlib import Path
from statistics import median

from benchmarks.cliffs.connection import Command, Connection, flat, wait_for
from benchmarks.machine import resident_bytes
from benchmarks.sizing.meter import size_of
from benchmarks.sizing.steps import FixedPorts
from comity.chaos.cluster import Cluster

KEYS, BATCH, PIPELINE = 2000, 100, 500
VALUE, MEMBERS = "v" * 100, [f"m{number}" for number in range(200)]
SHORT_TTL_MS, DAY_MS = 1500, 86_400_000
MAX_RATIO, PORTS_PER_STORE = 2.0, 9
LEADERLESS = "loose:"
"""The prefix of the keys in the leaderless keyspace."""

SETUP = (
    "CONFIG SET comity-changes yes",
    "CONFIG SET comity-changes-max-bytes 1048576",
    "XGROUP CREATE stream group 0 MKSTREAM",
    "FT.CREATE index ON HASH PREFIX 1 doc: SCHEMA tag TAG number NUMERIC",
)
ROWS = {
    "GET none:#": 500,
    "SET lock:# x NX PX 9000;DEL lock:#": 300,
    "RANDOMKEY": 300,
    "KEYS none*": 5,
    "KEYS *": 3,
    "SCAN 0 COUNT 100": 20,
    "SCAN 0 MATCH none* COUNT 1000000": 3,
    "HGETALL fields": 5,
    "HSET fields # x;HPEXPIRE fields 1 FIELDS 1 #": 200,
    "RPUSH list #;LPOP list": 300,
    "ZADD zset # #;ZPOPMIN zset": 300,
    "XADD stream MAXLEN 2000 * job #;XREADGROUP GROUP group worker NOACK STREAMS stream >": 200,
    "XRANGE stream - +": 5,
    "COPY large large:#;DEL large:#": 50,
    "CLIENT ONCE new:# 1 INCR counter": 300,
    "FT.SEARCH index @tag:{t7}": 50,
    "COMITY.CHANGES default 0 COUNT 100": 20,
    "INFO": 20,
}
"""Each pipeline, and how often a round sends it. A new number replaces # each time."""
LEADERLESS_ROWS = {
    f"GET {LEADERLESS}none:#": 500,
    f"SET {LEADERLESS}lock:# x PX 9000;DEL {LEADERLESS}lock:#": 300,
    "RANDOMKEY": 100,
    f"KEYS {LEADERLESS}none*": 5,
    "SCAN 0 COUNT 100": 20,
    "DBSIZE": 20,
    "INFO": 20,
}
_numbers = count(10**9)


def batches(age: int) -> Iterator[tuple[range, list[str], list[str]]]:
    """Yield the numbers of each batch, with their names in this generation and in the one before."""
    for start in range(0, KEYS, BATCH):
        numbers = range(start, start + BATCH)
        yield numbers, [f"{age}:{each}" for each in numbers], [f"{age + 1}:{each}" for each in numbers]


def generation(age: int) -> Iterator[Command]:
    """Yield the commands that replace the previous generation of data. That of age 0 stays."""
    ttl_ms = SHORT_TTL_MS if age else DAY_MS
    for numbers, new, old in batches(age):
        yield from (("SET", f"session:{name}", VALUE, "PX", ttl_ms) for name in new)
        yield from (("PEXPIRE", f"renewed:{number}", DAY_MS) for number in numbers)
        yield "MSET", *flat((f"key:{name}", VALUE) for name in new)
        yield "DEL", *(f"key:{name}" for name in old)
        yield "HSET", "fields", *flat((name, VALUE) for name in new)
        yield "HPEXPIRE", "fields", ttl_ms, "FIELDS", BATCH, *new
        yield from (("HSETEX", f"cart:{name}", "PX", ttl_ms, "FIELDS", 1, "item", VALUE) for name in new[::4])
        yield from (("CLIENT", "ONCE", f"client:{name}", 1, "SET", "counter", 0) for name in new[::4])
        yield "RPUSH", "list", *(name + VALUE for name in new)
        yield "LTRIM", "list", -KEYS, -1
        yield "ZADD", "zset", *flat((str(-age), name) for name in new)
        yield "ZREM", "zset", *old
        ids = [f"{10**6 - age}-{number}" for number in numbers]
        yield from (("XADD", "stream", "MAXLEN", KEYS, each, "job", VALUE) for each in ids)
        yield "XREADGROUP", "GROUP", "group", "worker", "STREAMS", "stream", ">"
        yield "XACK", "stream", "group", *ids
        for name, gone in zip(new[::20], old[::20], strict=True):
            yield "SADD", f"large:{name}", *MEMBERS
            yield "DEL", f"large:{gone}"
        for number, (name, gone) in enumerate(zip(new[::4], old[::4], strict=True)):
            yield "HSET", f"doc:{name}", "tag", f"t{number},{name}", "number", number
            yield "DEL", f"doc:{gone}"


def leaderless_generation(age: int) -> Iterator[Command]:
    """Yield the same for a leaderless keyspace, which holds sessions and plain keys."""
    ttl_ms = SHORT_TTL_MS if age else DAY_MS
    for _, new, old in batches(age):
        yield from (("SET", f"{LEADERLESS}session:{name}", VALUE, "PX", ttl_ms) for name in new)
        yield from (("SET", f"{LEADERLESS}key:{name}", VALUE) for name in new)
        yield from (("DEL", f"{LEADERLESS}key:{name}") for name in old)


@dataclass(frozen=True)
class Layout:
    """The nodes of a store, and the mode of its leaderless keyspace if it has its data in one."""

    nodes: int
    leaderless_mode: str = ""


LAYOUTS = {"one-node": Layout(1), "three-nodes": Layout(3), "leaderless": Layout(3, "quorum")}


class Store:
    """A cluster through which `passing` generations of data have passed before the one that stays."""

    def __init__(self, stack: ExitStack, layout: Layout, base_port: int, passing: int) -> None:
        network = FixedPorts(base_port) if base_port else None
        self._cluster = stack.enter_context(Cluster(layout.nodes, network=network))
        for node in self._cluster.nodes:
            node.command[:0] = ["env", "COMITY_BOUNDS_FLUSH_INTERVAL_NS=500ms"]
        self.connection = self._start()
        wait_for(partial(self.connection, "CONFIG", "SET", "comity-scrub-period", 0), "the setting")
        if mode := layout.leaderless_mode:
            self._cluster.change("KEYSPACE", "CREATE", LEADERLESS.rstrip(":"), "REPLICATION", mode)
        else:
            for line in SETUP:
                wait_for(partial(self.connection, *line.split()), line)
            renewed = flat((f"renewed:{number}", VALUE) for number in range(KEYS))
            self.run([("SADD", "large", *MEMBERS), ("MSET", *renewed)])
        for age in range(passing, -1, -1):
            self.run(leaderless_generation(age) if mode else generation(age))

    def run(self, commands: Iterable[Command]) -> None:
        """Send commands in pipelines, and raise any error reply."""
        rest = iter(commands)
        while pipeline := list(islice(rest, PIPELINE)):
            self.connection.pipeline(pipeline)

    def cost_ms(self, work: Callable[[Store], object]) -> float:
        """Return the CPU time that the nodes take while `work` runs."""
        before_ms = self._cpu_ms()
        work(self)
        time.sleep(0.005)  # The kernel counts a thread's time when it stops running.
        return self._cpu_ms() - before_ms

    def live_keys(self) -> set[bytes]:
        """Return the live keys. DBSIZE would only estimate those of a leaderless keyspace."""
        return set(self.connection("KEYS", "*"))

    def memory_mb(self) -> float:
        """Return the resident memory of all nodes."""
        return sum(map(resident_bytes, self._pids())) / 1e6

    def disk_mb(self) -> float:
        """Return the disk space of all nodes."""
        return sum(size_of(node.data) for node in self._cluster.nodes) / 1e6

    def scrub(self) -> None:
        """Let the first node scrub its data, and wait for the end."""

        def has_ended() -> bool:
            time.sleep(0.5)
            status = json.loads(self.connection("COMITY.SCRUB", "STATUS"))
            return not (status["is_verifying"] or any(shard["is_pending"] for shard in status["shards"]))

        self.connection("COMITY.SCRUB", "START")
        wait_for(has_ended, "the scrub")

    def restart_ms(self) -> float:
        """Restart all nodes, and return their CPU time until a second after the first write."""
        self.connection.close()
        if errors := self._cluster.stop():
            raise RuntimeError(errors[0])
        self.connection = self._start()
        self.connection("SET", "lock", "x", "PX", 1)
        time.sleep(1)
        return self._cpu_ms()

    def _start(self) -> Connection:
        self._cluster.start(120)
        return Connection(self._cluster.wait_leader().endpoint.redis_port)

    def _pids(self) -> list[int]:
        for node in self._cluster.nodes:
            node.expect_running()
        return [node.pid for node in self._cluster.nodes if node.pid]

    def _cpu_ms(self) -> float:
        total_ns = 0
        for pid in self._pids():
            for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
                with suppress(OSError):  # The thread has ended.
                    total_ns += int(path.read_text().split()[0])
        return total_ns / 1e6


def repeat(row: str, times: int, store: Store) -> None:
    """Send a row's pipeline several times."""
    for number in islice(_numbers, times):
        store.run(tuple(command.split()) for command in row.replace("#", str(number)).split(";"))


def rows(layout: Layout, rounds: int) -> Iterator[tuple[str, Callable[[Store], float], int]]:
    """Yield the name of each row, the function that measures it, and its number of rounds."""

    def cost_of(work: Callable[[Store], object]) -> Callable[[Store], float]:
        return partial(Store.cost_ms, work=work)

    prefix, pipelines = (LEADERLESS, LEADERLESS_ROWS) if layout.leaderless_mode else ("", ROWS)
    reads = [("GET", f"{prefix}key:0:{number}") for number in range(500)]
    yield "memory, MB", Store.memory_mb, 1
    yield "disk, MB", Store.disk_mb, 1
    yield f"{rounds} idle seconds", cost_of(lambda _: time.sleep(rounds)), 1
    for row, times in pipelines.items():
        yield f"{times} x {row}", cost_of(partial(repeat, row, times)), rounds
    yield "a scrub", cost_of(Store.scrub), 1
    yield "a restart", Store.restart_ms, 1
    yield "reading 500 keys after it", cost_of(lambda store: store.run(reads)), 1
    yield "memory after it, MB", Store.memory_mb, 1


def compare(name: str, options: argparse.Namespace) -> Iterator[str]:
    """Print the rows of a layout, and yield the names of those that miss the goal."""
    layout, port = LAYOUTS[name], options.base_port
    with ExitStack() as stack:
        fresh = Store(stack, layout, port, 0)
        aged = Store(stack, layout, port and port + PORTS_PER_STORE, options.passing)
        time.sleep(options.rest_s)
        wait_for(lambda: fresh.live_keys() == aged.live_keys(), "equal live data")
        print(f"{name:52}{'fresh':>9}{'aged':>9}{'ratio':>7}")
        for row, measure, rounds in rows(layout, options.rounds):
            figures = [(measure(fresh), measure(aged)) for _ in range(rounds)]
            new, old = map(median, zip(*figures, strict=True))
            ratio = old / max(new, 0.01)
            print(f"  {row:50.48}{new:9.1f}{old:9.1f}{ratio:7.1f}", flush=True)
            if ratio > MAX_RATIO:
                yield f"{name}: {row}"


def main() -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.aged", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=LAYOUTS, default=[*LAYOUTS], help="the layouts")
    parser.add_argument("--passing", type=int, default=50, help="how many times the live data has passed")
    parser.add_argument("--rounds", type=int, default=5, help="the rounds of each command")
    parser.add_argument("--rest-s", type=float, default=20.0, help="how long the nodes may tidy up first")
    parser.add_argument("--base-port", type=int, default=0, help="the first of 18 ports (default: free ones)")
    options = parser.parse_args()
    if options.rounds < 1 or min(options.passing, options.rest_s) < 0:
        parser.error("--rounds must be 1 or more, and --passing and --rest-s must not be negative")
    missed = [row for name in options.only for row in compare(name, options)]
    print("\n".join(f"missed: {each}" for each in missed) or "all goals were met")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
