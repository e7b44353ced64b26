"""What a back-up costs. Two clusters, one of them backed up on the same machine, get the same load in turns;
half way they change places."""

from __future__ import annotations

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

from benchmarks.seeing import load_on
from benchmarks.systems import Comity


class Loaded:
    """A cluster, and clients that stand still until it is their turn."""

    def __init__(self, stack: ExitStack) -> None:
        comity = stack.enter_context(Comity())
        comity.start()
        self.directory, leader = comity.cluster.directory, comity.cluster.wait_leader()
        self.address = leader.endpoint.redis_address
        self.client: Any = stack.enter_context(leader.client())
        self.client.execute_command("KEYSPACE", "CREATE", "second")  # One log alone needs no barrier.
        self.load = stack.enter_context(load_on(leader, "set"))
        self.rate()

    def backup(self, *words: str) -> None:
        """`comity backup`."""
        command = [sys.executable, "-m", "comity.console.main", "backup", *words, "--url", self.address]
        subprocess.run(command, env={**os.environ, "KEY": "5a" * 32}, check=True, capture_output=True)

    def rate(self) -> float:
        """SET a second, over two moments. Before, there is load for as long as it takes that the first has a
        whole second to fetch; so what the other cluster has left over is fetched meanwhile, too."""
        self.load.send_signal(signal.SIGCONT)
        time.sleep(1.0)
        before, began = self.client.info("stats")["total_commands_processed"], time.perf_counter()
        time.sleep(2.0)
        done: int = self.client.info("stats")["total_commands_processed"] - before
        self.load.send_signal(signal.SIGSTOP)
        return done / (time.perf_counter() - began)


def run(pairs: int, say: Callable[[str], None]) -> dict[str, float]:
    """Which part of the SET a second is lost, with the standard error; how old the newest moment was."""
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
    say(
        f"  {100 * part:.1f} ± {100 * error:.1f} % of {usual:,.0f} SET; the newest moment was "
        f"{max(ages):.1f} s old at most"
    )
    return {"set": part, "set_error": error, "age_s": max(ages)}
