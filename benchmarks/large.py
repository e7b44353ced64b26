"""Command throughput on collections of 100 and 1,000,000 elements, and the stall caused by deleting one."""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable
from typing import Any

from benchmarks.load import redis_benchmark_command
from benchmarks.systems import Comity
from comity.chaos.cluster import connect
from comity.chaos.network import Endpoint

FEW, MANY = 100, 1_000_000
FILL_BATCH = 1000
"""The number of elements added per command while filling."""

RANGE_LENGTH = 100
"""The number of elements that LRANGE reads."""

COMMANDS: dict[str, tuple[Callable[[str, int], list[str]], Callable[[str, int], list[str]]]] = {
    "zadd": (
        lambda key, start: ["ZADD", key, *_pairs(start, lambda number: f"{number}", swapped=True)],
        lambda key, _size: ["ZADD", key, "__rand_int__", "e:__rand_int__"],
    ),
    "lrange": (
        lambda key, start: ["RPUSH", key, *(f"e:{number:012}" for number in _range(start))],
        lambda key, size: [
            "LRANGE",
            key,
            str((size - RANGE_LENGTH) // 2),
            str((size + RANGE_LENGTH) // 2 - 1),
        ],
    ),
    "hget": (
        lambda key, start: ["HSET", key, *_pairs(start, lambda number: f"value {number}")],
        lambda key, _size: ["HGET", key, "e:__rand_int__"],
    ),
}
"""For each benchmark, functions that build the fill command (from a start index) and the measured command."""


def _range(start: int) -> range:
    return range(start, start + FILL_BATCH)


def _pairs(start: int, value: Callable[[int], str], swapped: bool = False) -> list[str]:
    """Return alternating elements and values, with the values first if `swapped`."""
    pairs = ((f"e:{number:012}", value(number)) for number in _range(start))
    return [each for pair in pairs for each in (pair[::-1] if swapped else pair)]


def run(rounds: int, seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the throughput at both sizes, and another client's worst latency while a large value
    is deleted.
    """
    with Comity() as comity:
        comity.start()
        leader = comity.cluster.wait_leader().endpoint
        with connect(leader.host, leader.redis_port, 60.0) as client:
            found = {name: _one(leader, client, name, rounds, seconds, log) for name in COMMANDS}
    worst = {figure: max(each[figure] for each in found.values()) for figure in ("slower", "wait_ms")}
    return {**found, **worst}


def _one(
    leader: Endpoint, client: Any, name: str, rounds: int, seconds: float, log: Callable[[str], None]
) -> dict[str, float]:
    filling, measured = COMMANDS[name]
    _fill(client, name, filling)
    rates: dict[int, list[float]] = {FEW: [], MANY: []}
    for _ in range(rounds):
        for size, measurements in rates.items():
            words, operations = measured(f"{name}:{size}", size), int(20_000 * seconds)
            load = redis_benchmark_command((leader.host, leader.redis_port), words, operations, numbers=size)
            measurements.append(load.per_second)
    few, many = (statistics.median(each) for each in rates.values())
    time.sleep(2.0)  # Wait for the writes to be flushed.
    before = _longest_wait_ms(leader, lambda: None)
    during = _longest_wait_ms(leader, lambda: client.delete(f"{name}:{MANY}"))
    log(f"  {name:8} {few:>9,.0f}/s with {FEW} elements, {many:>9,.0f}/s with {MANY:,}")
    log(f"  worst latency of another client: {during:.1f} ms during deletion, {before:.1f} ms before")
    return {
        "few_per_second": few,
        "many_per_second": many,
        "slower": few / many,
        "wait_ms": during,
        "wait_before_ms": before,
    }


def _fill(client: Any, name: str, filling: Callable[[str, int], list[str]]) -> None:
    few = filling(f"{name}:{FEW}", 0)
    client.execute_command(*few[: 2 + (len(few) - 2) * FEW // FILL_BATCH])
    for start in range(0, MANY, 10 * FILL_BATCH):
        pipeline = client.pipeline(transaction=False)
        for part in range(start, start + 10 * FILL_BATCH, FILL_BATCH):
            pipeline.execute_command(*filling(f"{name}:{MANY}", part))
        pipeline.execute()


def _longest_wait_ms(leader: Endpoint, act: Callable[[], object]) -> float:
    """Return the worst GET latency on an unrelated key, from shortly before `act` runs until a
    second after.
    """
    longest = 0.0
    over = threading.Event()

    def ask() -> None:
        nonlocal longest
        with connect(leader.host, leader.redis_port, 60.0) as client:
            client.get("other")
            while not over.is_set():
                began = time.perf_counter()
                client.get("other")
                longest = max(longest, time.perf_counter() - began)

    reader = threading.Thread(target=ask)
    reader.start()
    time.sleep(0.2)
    act()
    time.sleep(1.0)
    over.set()
    reader.join()
    return 1000 * longest
