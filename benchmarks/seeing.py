"""What it costs to be seen: all that is on by default, one request in a hundred traced, three dashboards.

A machine's speed changes by more from second to second than any of these costs. So what dashboards and
`comity watch` do in a second, they do within a slice of it, where it shows five times as much. Tracing cannot
be gathered like that. For it two clusters work at the same time, with their leaders on one processor, and
take turns at tracing more: whatever the machine does, it does to both.
"""

from __future__ import annotations

import json
import math
import os
import random
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from http.client import HTTPConnection
from itertools import product
from statistics import mean, stdev
from typing import Any

import redis

from benchmarks.load import KEYS, VALUE_BYTES
from benchmarks.systems import Comity
from comity.chaos.cluster import Cluster, Node
from comity.cli.probe import RATE

SLICES = ("usual", "usual", "usual", "watch", "dashboards")
PART = 1 / len(SLICES)
"""Of a second."""
LOSSES = {
    "defaults": ("watch", "usual"),
    "one in 100 traced": ("often",),
    "three dashboards": ("dashboards",),
}
"""Of which losses each is the sum."""
TRACED = {"usual": (0, 1000), "often": (1000, 100)}
"""One request in so many: without, and with it."""
TURN_S = 0.25
TESTS = ("set", "get")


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
        """Which part of a second's commands is lost. Dashboards are always last: asked sooner, a node would
        do less."""
        *others, last = SLICES
        rates = [(name, self._slice(name)) for name in [*random.sample(others, len(others)), last]]
        usual = mean(rate for name, rate in rates if name == "usual")
        return {name: PART * (1 - rate / usual) for name, rate in rates if name != "usual"}

    def _slice(self, name: str) -> float:
        before, began = _count(self.client)
        if name == "watch":
            self.watcher.send_signal(signal.SIGCONT)
        for browser, heard in self.heard.items() if name == "dashboards" else ():
            browser.request("GET", f"/cluster?since={heard}")
            self.heard[browser] = json.load(browser.getresponse())["heard"]
        time.sleep(max(0.0, began + PART - time.perf_counter()))
        self.watcher.send_signal(signal.SIGSTOP)
        after, ended = _count(self.client)
        return (after - before) / (ended - began)


def _count(client: redis.Redis) -> tuple[int, float]:
    return client.info("stats")["total_commands_processed"], time.perf_counter()


def load_on(node: Node, test: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
    """64 clients that never stop."""
    words = ("-p", node.endpoint.redis_port, "-c", 64, "-d", VALUE_BYTES, "-r", KEYS, "-n", 10**9)
    return running("redis-benchmark", *words, "-t", test)


Losses = dict[tuple[str, str], list[float]]
"""By what causes them, and test."""


def looked_at(seconds: int) -> Losses:
    """Of `comity watch`, and of dashboards."""
    found: Losses = defaultdict(list)
    with Comity() as comity:
        comity.start()
        cluster, leader = comity.cluster, comity.cluster.wait_leader()
        url = "redis://" + ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
        watch = ("watch", "--url", url, "--rate", round(RATE / PART), "--keep", cluster.directory / "broken")
        with (
            running(sys.executable, "-m", "comity.console.main", *watch) as watcher,
            leader.client() as client,
        ):
            assert watcher.stderr is not None
            watcher.stderr.readline()  # It has begun.
            slices = Slices(cluster, client, watcher)
            for test in TESTS:
                with load_on(leader, test):
                    for second in [slices.second() for _ in range(2 + seconds)][2:]:
                        for name, lost in second.items():
                            found[name, test].append(lost)
    return found


def traced(seconds: int) -> Losses:
    """Of tracing."""
    found: Losses = defaultdict(list)
    processors = os.sched_getaffinity(0)
    with ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, processors)
        os.sched_setaffinity(0, processors - {min(processors)} or processors)  # For all that it starts.
        leaders = []
        for _ in range(2):
            comity = stack.enter_context(Comity())
            comity.start()
            leaders.append(comity.cluster.wait_leader())
            for thread in os.listdir(f"/proc/{leaders[-1].pid}/task"):
                os.sched_setaffinity(int(thread), {min(processors)})
        one, other = (stack.enter_context(leader.client()) for leader in leaders)
        for test in TESTS:
            with load_on(leaders[0], test), load_on(leaders[1], test):
                time.sleep(1.0)
                for name, ones_in in [*TRACED.items()] * seconds:
                    both = _ratio((one, other), ones_in) * _ratio((other, one), ones_in)
                    found[name, test].append(-math.log(both) / 2)
    return found


def _ratio(clients: Sequence[redis.Redis], ones_in: Sequence[int]) -> float:
    """The commands a second of the second cluster, by those of the first."""
    for client, one_in in zip(clients, ones_in, strict=True):
        client.config_set("comity-trace-one-in", one_in)
    order = random.sample(clients, 2)
    before = {client: _count(client) for client in order}
    time.sleep(TURN_S)
    after = {client: _count(client) for client in order}
    first, second = (
        (after[each][0] - before[each][0]) / (after[each][1] - before[each][1]) for each in clients
    )
    return second / first


def _middle(values: Sequence[float]) -> tuple[float, float]:
    """The mean without the highest and lowest fifth, and its standard error (Tukey & McLaughlin 1963): a
    flush or a stalled disk hits either side."""
    cut = len(values) // 5
    kept = sorted(values)[cut : len(values) - cut]
    return mean(kept), stdev(kept[:1] * cut + kept + kept[-1:] * cut) * len(values) ** 0.5 / len(kept)


def run(seconds: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Which part of the commands a second each way costs, by test, with the standard error."""
    losses = looked_at(max(2, seconds // 3)) | traced(max(2, 2 * seconds // 3))
    found: dict[str, dict[str, float]] = {way: {} for way in LOSSES}
    for test, (way, causes) in product(TESTS, LOSSES.items()):
        parts, errors = zip(*(_middle(losses[cause, test]) for cause in causes), strict=True)
        part, error = sum(parts), math.hypot(*errors)
        found[way] |= {test: part, f"{test}_error": error}
        say(f"  {way}: {100 * part:.1f} ± {100 * error:.1f} % of {test.upper()}")
    return found
