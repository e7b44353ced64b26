"""What it costs to be seen: all that is on by default, one request in a hundred traced, three dashboards.

A machine's speed changes by more from second to second than any of these costs. So the load never stops, and
each second has a slice for each way, in another order. What dashboards and `comity watch` do in a second,
they do within their slice.
"""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from statistics import mean, stdev
from typing import Any

import redis

from benchmarks.load import KEYS, VALUE_BYTES
from benchmarks.systems import Comity
from comity.console.chaos.cluster import Cluster
from comity.console.watch import RATE

SLICES = {"nobody": 0, "usual": 1000, "often": 100, "watch": 999, "dashboards": 998}
"""In each, one request in so many is traced. All differ: to change a setting costs something too, and so each
slice pays for that."""
PART = 1 / len(SLICES)
"""Of a second."""
LOSSES: dict[str, Callable[[dict[str, float]], float]] = {
    "defaults": lambda rate: rate["nobody"] - rate["usual"] + PART * (rate["usual"] - rate["watch"]),
    "one in 100 traced": lambda rate: rate["usual"] - rate["often"],
    "three dashboards": lambda rate: PART * (rate["usual"] - rate["dashboards"]),
}
"""Commands a second."""


@contextmanager
def running(*command: object) -> Iterator[subprocess.Popen[bytes]]:
    words = list(map(str, command))
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        try:
            yield process
            if process.poll() is not None:
                raise RuntimeError(f"{' '.join(words)} has ended: {process.communicate()[1].decode()}")
        finally:
            process.kill()


class Slices:
    """Of one cluster under load. client: at the node that has the load."""

    def __init__(self, cluster: Cluster, client: redis.Redis, watcher: subprocess.Popen[bytes]) -> None:
        self.client, self.watcher = client, watcher
        self.heard = {HTTPConnection(endpoint.admin_address): 0 for endpoint in cluster.endpoints}

    def second(self) -> dict[str, float]:
        """Commands a second, in each slice. Dashboards are always last: asked sooner, a node would do
        less."""
        *others, last = SLICES
        return {name: self._slice(name) for name in [*random.sample(others, len(others)), last]}

    def _slice(self, name: str) -> float:
        self.client.config_set("comity-trace-one-in", SLICES[name])
        before, began = self._count()
        if name == "watch":
            self.watcher.send_signal(signal.SIGCONT)
        for browser, heard in self.heard.items() if name == "dashboards" else ():
            browser.request("GET", f"/cluster?since={heard}")
            self.heard[browser] = json.load(browser.getresponse())["heard"]
        time.sleep(max(0.0, began + PART - time.perf_counter()))
        self.watcher.send_signal(signal.SIGSTOP)
        after, ended = self._count()
        return (after - before) / (ended - began)

    def _count(self) -> tuple[int, float]:
        return self.client.info("stats")["total_commands_processed"], time.perf_counter()


def run(seconds: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Which part of the commands a second each way costs, by test, with the standard error."""
    found: dict[str, dict[str, float]] = {way: {} for way in LOSSES}
    with Comity() as comity:
        comity.start()
        cluster, leader = comity.cluster, comity.cluster.wait_leader()
        url = "redis://" + ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
        watch = ("watch", "--url", url, "--rate", round(RATE / PART), "--keep", cluster.directory / "broken")
        load = ("-p", leader.endpoint.redis_port, "-c", 64, "-d", VALUE_BYTES, "-r", KEYS, "-n", 10**9)
        with (
            running(sys.executable, "-m", "comity.console.main", *watch) as watcher,
            leader.client() as client,
        ):
            assert watcher.stderr is not None
            watcher.stderr.readline()  # It has begun.
            slices = Slices(cluster, client, watcher)
            for test in ("set", "get"):
                with running("redis-benchmark", *load, "-t", test):
                    rates = [slices.second() for _ in range(2 + seconds)][2:]
                usual = mean(rate["usual"] for rate in rates)
                for way, loss in LOSSES.items():
                    lost = [loss(rate) / usual for rate in rates]
                    part, error = mean(lost), stdev(lost) / len(lost) ** 0.5
                    found[way] |= {test: part, f"{test}_error": error}
                    say(f"  {way}: {100 * part:.1f} ± {100 * error:.1f} % of {usual:,.0f} {test.upper()}")
    return found
