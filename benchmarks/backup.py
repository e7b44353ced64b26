"""The throughput cost of a continuous backup.

Two clusters receive the same load alternately, and one of them is backed up on the same machine. They swap
roles halfway through.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from statistics import mean, stdev
from typing import Any

from benchmarks.observability import load_on
from benchmarks.systems import Comity


class Loaded:
    """A cluster with a load generator that is paused except during a measurement."""

    def __init__(self, stack: ExitStack) -> None:
        comity = stack.enter_context(Comity())
        comity.start()
        self.directory, leader = comity.cluster.directory, comity.cluster.wait_leader()
        self.address = leader.endpoint.redis_address
        self.client: Any = stack.enter_context(leader.client())
        # A backup needs a barrier only if there are several logs.
        comity.cluster.change("KEYSPACE", "CREATE", "second")
        self.load = stack.enter_context(load_on(leader, "set"))
        self.rate()

    def backup(self, *words: str) -> None:
        """Run `comity backup` with these arguments against the cluster."""
        command = [sys.executable, "-m", "comity", "backup", *words, "--url", self.address]
        subprocess.run(command, env={**os.environ, "KEY": "5a" * 32}, check=True, capture_output=True)

    def rate(self) -> float:
        """Return the SET rate over two seconds, which spans two recovery points.

        A one-second warm-up gives the first recovery point a full second of writes to copy, and lets the
        other cluster's backup catch up.
        """
        self.load.send_signal(signal.SIGCONT)
        time.sleep(1.0)
        before, began = self.client.info("stats")["total_commands_processed"], time.perf_counter()
        time.sleep(2.0)
        done: int = self.client.info("stats")["total_commands_processed"] - before
        self.load.send_signal(signal.SIGSTOP)
        return done / (time.perf_counter() - began)


def run(pairs: int, log: Callable[[str], None]) -> dict[str, float]:
    """Return the fraction of SET throughput lost, its standard error, and the maximum recovery point age."""
    rates, ages = [], []
    with ExitStack() as stack:
        clusters = Loaded(stack), Loaded(stack)
        for backed_up, other in (clusters, clusters[::-1]):
            place = backed_up.directory
            backed_up.backup("start", str(place / "backup"), f"--spool={place}", "--encryption-key=env:KEY")
            try:
                for _ in range(pairs):
                    rates.append((other.rate(), backed_up.rate()))
                    ages.append(
                        json.loads(backed_up.client.execute_command("COMITY.BACKUP"))["age_ms"] / 1000
                    )
            finally:
                backed_up.backup("stop")
    usual = mean(without for without, _ in rates)
    lost = [(without - within) / usual for without, within in rates]
    part, error = mean(lost), stdev(lost) / len(lost) ** 0.5
    log(
        f"  {100 * part:.1f} ± {100 * error:.1f} % of {usual:,.0f} SET/s; the latest recovery point was "
        f"{max(ages):.1f} s old at most"
    )
    return {"set": part, "set_error": error, "age_s": max(ages)}
