"""Measure how much throughput a running scrub costs at its default throttle.

Three nodes hold data that the load does not touch, so that a scrub outlasts a run. Each round measures every
workload without a scrub and with one, in alternating order. A run counts as scrubbed only if every node
reports a running scrub throughout. The cost is the median over the rounds.

Use an idle machine. The exit code is 1 if a cost exceeds the goal.
"""

import argparse
import json
import random
import selectors
import sys
import time
from contextlib import ExitStack, closing
from statistics import median

from benchmarks.cliffs import operations
from benchmarks.cliffs.connection import flat
from benchmarks.cliffs.load import Client, drive
from benchmarks.cliffs.options import THIS_BUILD
from benchmarks.cliffs.servers import Server, comity, settle

MAX_COST = 0.05
WORKLOADS = {
    "SET": (operations.plain_set, 1),
    "GET at the leader": (operations.plain_get, 1),
    "GET at all nodes": (operations.plain_get, 3),
}
"""The operation of each workload, and the number of nodes with clients, starting at the leader."""
WARM_UP_S = 0.5
MAX_SCRUB_S = 600


def fill(server: Server, keys: int) -> None:
    """Write the load's keys, and `keys` idle ones with incompressible values of 256 bytes."""
    server.fill()
    values = random.Random(0)
    with closing(server.connect()) as connection:
        for start in range(0, keys, 500):
            connection("MSET", *flat((f"idle:{n}", values.randbytes(256)) for n in range(start, start + 500)))


def scrubbing(server: Server) -> list[bool]:
    """Return for each node whether it is scrubbing."""
    statuses = [json.loads(server.admin("COMITY.STATUS", node=node)) for node in range(len(server.ports))]
    return [status["integrity"]["is_running"] for status in statuses]


def await_rest(server: Server) -> None:
    """Wait until no node scrubs or is busy otherwise. Without load, a scrub is hardly throttled."""
    deadline_s = time.monotonic() + MAX_SCRUB_S
    while any(scrubbing(server)):
        if time.monotonic() > deadline_s:
            sys.exit(f"the scrub has not finished within {MAX_SCRUB_S} s")
        time.sleep(0.2)
    settle(server, 20)


def rate(server: Server, workload: str, scrubs: bool, options: argparse.Namespace) -> float:
    """Return the operations per second of one run."""
    operation, nodes = WORKLOADS[workload]
    await_rest(server)
    server.aim_at_leader()
    with selectors.DefaultSelector() as selector, ExitStack() as stack:
        clients = [
            stack.enter_context(closing(Client(server, operation, number % nodes, selector)))
            for number in range(options.clients)
        ]

        def run_for(seconds: float) -> float:
            start_s = time.monotonic()
            done = drive(clients, selector, {}, lambda _: time.monotonic() > start_s + seconds)
            return done / (time.monotonic() - start_s)

        run_for(WARM_UP_S)
        if scrubs:
            server.admin("COMITY.SCRUB", "START")
        per_second = run_for(options.seconds)
    if set(scrubbing(server)) != {scrubs}:
        sys.exit("the scrub ended before the run: pass more --keys" if scrubs else "a periodic scrub began")
    return per_second


def main() -> int:
    """Run the rounds, and print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scrub", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--keys", type=int, default=100_000, help="the number of idle keys")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=4.0, help="the length of a run")
    parser.add_argument("--base-port", type=int, default=17000)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be positive")
    costs = []
    with comity(THIS_BUILD, options.base_port) as server:
        fill(server, options.keys)
        server.admin("COMITY.SCRUB", "START")  # This also postpones the first periodic scrub.
        print("| Workload | Without a scrub | During a scrub | Cost | Range |\n|---|--:|--:|--:|--:|")
        for title in WORKLOADS:
            orders = [(bool(number % 2), not number % 2) for number in range(options.rounds)]
            rounds = [{each: rate(server, title, each, options) for each in order} for order in orders]
            lost = [1 - rates[True] / rates[False] for rates in rounds]
            without, during = (median(rates[each] for rates in rounds) for each in (False, True))
            costs.append(median(lost))
            spread = f"{100 * min(lost):.0f} to {100 * max(lost):.0f} %"
            print(f"| {title} | {without:,.0f}/s | {during:,.0f}/s | {100 * costs[-1]:.1f} % | {spread} |")
    return int(max(costs) > MAX_COST)


if __name__ == "__main__":
    sys.exit(main())
