"""The throughput cost of observability: the defaults, tracing 1 % of requests, and three open dashboards.

The machine's speed varies from second to second by more than any of these costs. So one second's work of the
dashboards or the consistency probe is compressed into a fifth of a second, which magnifies its effect five
times. Tracing cannot be compressed. Instead, two clusters run concurrently with their leaders on one CPU and
alternate in tracing more, so that noise affects both equally.
"""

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
from comity.cli.probe import DEFAULT_OPERATIONS_PER_S

SLICES = ("usual", "usual", "usual", "watch", "dashboards")
PART = 1 / len(SLICES)
"""The length of one slice, in seconds."""
LOSSES = {
    "defaults": ("watch", "usual"),
    "one in 100 traced": ("often",),
    "three dashboards": ("dashboards",),
}
"""For each reported cost, the measured costs that add up to it."""
TRACED = {"usual": (0, 1000), "often": (1000, 100)}
"""The trace sampling intervals (one request in N; 0 is off) of the baseline and of the measured cluster."""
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
    """Measures a loaded cluster's throughput in slices of a second. `client` is connected to the
    loaded node.
    """

    def __init__(self, cluster: Cluster, client: redis.Redis, watcher: subprocess.Popen[bytes]) -> None:
        self.client, self.watcher = client, watcher
        self.cursors = {HTTPConnection(endpoint.admin_address): 0 for endpoint in cluster.endpoints}

    def second(self) -> dict[str, float]:
        """Return the fraction of one second's throughput lost to the probe and to dashboards.

        The dashboard slice is always last, because a node does less work if it is polled again within a
        second.
        """
        *others, last = SLICES
        rates = [(name, self._slice(name)) for name in [*random.sample(others, len(others)), last]]
        usual = mean(rate for name, rate in rates if name == "usual")
        return {name: PART * (1 - rate / usual) for name, rate in rates if name != "usual"}

    def _slice(self, name: str) -> float:
        before, began = _count(self.client)
        if name == "watch":
            self.watcher.send_signal(signal.SIGCONT)
        for browser, heard in self.cursors.items() if name == "dashboards" else ():
            browser.request("GET", f"/cluster?since={heard}")
            self.cursors[browser] = json.load(browser.getresponse())["heard"]
        time.sleep(max(0.0, began + PART - time.perf_counter()))
        self.watcher.send_signal(signal.SIGSTOP)
        after, ended = _count(self.client)
        return (after - before) / (ended - began)


def _count(client: redis.Redis) -> tuple[int, float]:
    return client.info("stats")["total_commands_processed"], time.perf_counter()


def load_on(node: Node, test: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
    """Return a context manager that runs 64 redis-benchmark clients against a node."""
    words = ("-p", node.endpoint.redis_port, "-c", 64, "-d", VALUE_BYTES, "-r", KEYS, "-n", 10**9)
    return running("redis-benchmark", *words, "-t", test)


Losses = dict[tuple[str, str], list[float]]
"""Samples of the lost fraction of throughput, by cause and command."""


def probe_and_dashboard_losses(seconds: int) -> Losses:
    """Measure the throughput lost to the consistency probe and to dashboards."""
    found: Losses = defaultdict(list)
    with Comity() as comity:
        comity.start()
        cluster, leader = comity.cluster, comity.cluster.wait_leader()
        url = "redis://" + ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
        watch = (
            "probe",
            "--url",
            url,
            "--rate",
            round(DEFAULT_OPERATIONS_PER_S / PART),
            "--keep",
            cluster.directory / "broken",
        )
        with (
            running(sys.executable, "-m", "comity", *watch) as watcher,
            leader.client() as client,
        ):
            assert watcher.stderr is not None
            watcher.stderr.readline()  # Wait until the probe has started.
            slices = Slices(cluster, client, watcher)
            for test in TESTS:
                with load_on(leader, test):
                    for second in [slices.second() for _ in range(2 + seconds)][2:]:
                        for name, lost in second.items():
                            found[name, test].append(lost)
    return found


def tracing_losses(seconds: int) -> Losses:
    """Measure the throughput lost to tracing."""
    found: Losses = defaultdict(list)
    processors = os.sched_getaffinity(0)
    with ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, processors)
        os.sched_setaffinity(0, processors - {min(processors)} or processors)  # Child processes inherit this.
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
    """Set each cluster's trace sampling interval, and return the second one's throughput divided by the
    first's.
    """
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


def _trimmed_mean(values: Sequence[float]) -> tuple[float, float]:
    """Return the 20 % trimmed mean and its standard error (Tukey & McLaughlin 1963).

    Trimming removes outliers in both directions, caused by flushes and disk stalls.
    """
    cut = len(values) // 5
    kept = sorted(values)[cut : len(values) - cut]
    return mean(kept), stdev(kept[:1] * cut + kept + kept[-1:] * cut) * len(values) ** 0.5 / len(kept)


def run(seconds: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the fraction of throughput that each feature costs, by command, with standard errors."""
    losses = probe_and_dashboard_losses(max(2, seconds // 3)) | tracing_losses(max(2, 2 * seconds // 3))
    found: dict[str, dict[str, float]] = {way: {} for way in LOSSES}
    for test, (way, causes) in product(TESTS, LOSSES.items()):
        parts, errors = zip(*(_trimmed_mean(losses[cause, test]) for cause in causes), strict=True)
        part, error = sum(parts), math.hypot(*errors)
        found[way] |= {test: part, f"{test}_error": error}
        log(f"  {way}: {100 * part:.1f} ± {100 * error:.1f} % of {test.upper()}")
    return found
