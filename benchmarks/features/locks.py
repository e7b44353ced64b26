"""How long a released lock stays free, and what a lock costs without contention."""

import random
import threading
import time
from functools import partial
from statistics import fmean

import redis

import comity
from benchmarks.features.bench import Bench, total_us
from benchmarks.features.library import simulate
from comity.blocks import Lock

MAX_HAND_OVER_WRITES = 3
TIMES = 20


def _hand_over_us(rng: random.Random, url: str) -> tuple[float, float]:
    """Return the mean time from the start of a release until a waiter has the lock, and that of a SET."""
    released_s, acquired_s = [], []

    def wait() -> None:
        with Lock(second, "lock"):
            acquired_s.append(time.monotonic())

    with comity.Client.from_url(url) as first, comity.Client.from_url(url) as second:
        for _ in range(TIMES):
            with Lock(first, "lock"):
                waiter = threading.Thread(target=wait)
                waiter.start()
                time.sleep(rng.uniform(0.3, 0.55))
                released_s.append(time.monotonic())
            waiter.join()
            time.sleep(0.1)
        start_s = time.monotonic()
        for _ in range(TIMES):
            first.set("a", 1)
        write_s = (time.monotonic() - start_s) / TIMES
    delay_s = fmean(end - start for start, end in zip(released_s, acquired_s, strict=True))
    return delay_s * 1e6, write_s * 1e6


def locks(bench: Bench) -> None:
    """The hand-over is measured in virtual time, which does not depend on how busy the machine is."""
    times_us = simulate(partial(_hand_over_us, bench.random))
    bench.judge("Lock: hand-over to a waiter, in virtual time", [times_us], "a SET", MAX_HAND_OVER_WRITES)
    with comity.Client.from_url(bench.url) as ours, redis.from_url(bench.url) as plain:

        def use_ours() -> None:
            with Lock(ours, "lock"):
                pass

        def use_plain() -> None:
            with plain.lock("plain", 10):
                pass

        bench.row(
            "Lock: acquire and release, client and node",
            partial(total_us, bench.node, use_ours, TIMES),
            partial(total_us, bench.node, use_plain, TIMES),
            "redis-py's Lock",
            2.5,
        )
