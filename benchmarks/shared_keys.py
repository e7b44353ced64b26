"""Measure what contention costs transactions across shards, beside the last release.

60 clients, spread over the nodes, each send one request at a time to a keyspace of four shards. A row is the
nodes' CPU time for one request. The builds take turns on clusters that stay up, and each figure is the median
of the rounds.
"""

import random
import re
import selectors
import sys
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, product
from statistics import median
from typing import NamedTuple

from benchmarks.cliffs.connection import Command, flat
from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.servers import PORTS_PER_CLUSTER, Server, comity
from benchmarks.systems import RELEASE

CLIENTS, SHARDS = 60, 4
MAX_SHARED_RATIO, MAX_WAIT_S, MAX_BASELINE_RATIO = 4, 1, 1.15
SCRIPT = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end"
KINDS: dict[str, Callable[[Command, list[str]], list[Command]]] = {
    "DEL": lambda once, keys: [(*once, "DEL", *keys)],
    "MGET": lambda _, keys: [("MGET", *keys)],
    "MSET": lambda once, keys: [(*once, "MSET", *flat((key, 1) for key in keys))],
    "MULTI": lambda once, keys: [("MULTI",), *[("INCR", key) for key in keys], (*once, "EXEC")],
    "script": lambda _, keys: [("EVAL", SCRIPT, len(keys), *keys)],
}
"""Each returns the commands of a request, given the words that add a request ID."""
APART, SHARED, LIGHT = "10 own keys", "10 of 100 keys", "2 of 1,000 keys"
KEYS: dict[str, Callable[[int], list[str]]] = {
    APART: lambda client: [f"key:{client}:{number}" for number in random.sample(range(100), 10)],
    SHARED: lambda _: [f"key:{number}" for number in random.sample(range(100), 10)],
    LIGHT: lambda _: [f"key:{number}" for number in random.sample(range(1000), 2)],
}
_sequence = count(1)


class Sample(NamedTuple):
    """One round of one row."""

    cpu_us: float
    longest_wait_s: float


class Load(ExitStack):
    """The clients of one cluster."""

    def __init__(self, server: Server) -> None:
        super().__init__()
        self._server = server
        self._selector = self.enter_context(selectors.DefaultSelector())
        self._connections = [self.enter_context(closing(server.connect(at))) for at in range(CLIENTS)]
        for client, connection in enumerate(self._connections):
            self._selector.register(connection.socket, selectors.EVENT_READ, client)

    def run(
        self, next_request: Callable[[int], list[Command]], requests: int, clients: int = CLIENTS
    ) -> Sample:
        """Send a number of requests, which `next_request` makes for each client. Raise any error reply."""
        sent_s, missing, longest_s, unsent = {}, {}, 0.0, requests - clients

        def send(client: int) -> None:
            commands = next_request(client)
            sent_s[client], missing[client] = time.monotonic(), len(commands)
            self._connections[client].send(commands)

        before_us = sum(self._server.cpu_us())
        for client in range(clients):
            send(client)
        while sent_s:
            for ready, _ in self._selector.select():
                missing[ready.data] -= len(self._connections[ready.data].receive())
                if not missing[ready.data]:
                    longest_s = max(longest_s, time.monotonic() - sent_s.pop(ready.data))
                    if (unsent := unsent - 1) >= 0:
                        send(ready.data)
        return Sample((sum(self._server.cpu_us()) - before_us) / requests, longest_s)


def request(kind: str, keys: str, client: int) -> list[Command]:
    """Return the commands of a client's next request."""
    name, _, has_id = kind.partition(" with ")
    once = ("CLIENT", "ONCE", f"client{client}", next(_sequence)) if has_id else ()
    return KINDS[name](once, KEYS[keys](client))


def start_loads(stack: ExitStack, options: Namespace) -> dict[str, Load]:
    """Start a cluster of this build and one of the baseline, and return their clients."""
    loads = {}
    for at, (name, program) in enumerate({"this": options.comity, "old": build(options.baseline)}.items()):
        port = options.base_port + at * PORTS_PER_CLUSTER
        server = stack.enter_context(comity(program, port, options.nodes))
        server.change("KEYSPACE", "CREATE", "key", "SHARDS", SHARDS, "REPLICAS", 3)
        server.wait_for_even_leaders("key")
        loads[name] = stack.enter_context(Load(server))
    return loads


def median_ratio(samples: list[Sample], others: list[Sample]) -> float:
    """Return the median of the rounds' ratios of CPU time."""
    return median(one.cpu_us / other.cpu_us for one, other in zip(samples, others, strict=True))


def report(kinds: list[str], samples: dict[tuple[str, str, str], list[Sample]]) -> list[str]:
    """Print the table, and return the rows that miss a target."""
    misses = []
    print(f"{'':36}{'CPU us':>8}{'ratio':>7}  {'to':10}longest wait")
    for kind, keys in product(kinds, KEYS):
        own, title = samples["this", kind, keys], f"{kind}, {keys}"
        if keys == SHARED:
            other, limit, ratio = (
                "own keys",
                MAX_SHARED_RATIO,
                median_ratio(own, samples["this", kind, APART]),
            )
        else:
            other, limit, ratio = (
                "baseline",
                MAX_BASELINE_RATIO,
                median_ratio(own, samples["old", kind, keys]),
            )
        cpu_us, wait_s = median(each.cpu_us for each in own), max(each.longest_wait_s for each in own)
        print(f"{title:36}{cpu_us:8.0f}{ratio:7.2f}  {other:10}{wait_s:.2f} s")
        if ratio > limit:
            misses.append(f"{title}: the target is a ratio of {limit}")
        if keys == SHARED and wait_s > MAX_WAIT_S:
            misses.append(f"{title}: the target is a wait of {MAX_WAIT_S} s")
    return misses


def main() -> None:
    """Print a table, and fail if a row misses its target."""
    parser = argument_parser("benchmarks.shared_keys", __doc__)
    parser.add_argument("--baseline", default=RELEASE, metavar="BUILD", help="a comity program or a commit")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--requests", type=int, default=360, help="of each row in a round")
    options, samples = parser.parse_args(), defaultdict(list)
    kinds = [*KINDS, "DEL with ID", "MSET with ID", "MULTI with ID"]
    kinds = [kind for kind in kinds if re.search(options.only, kind)]
    with ExitStack() as stack:
        loads = start_loads(stack, options)
        for number, kind, keys in product(range(options.rounds), kinds, KEYS):
            for name in ["this"] if keys == SHARED else sorted(loads, reverse=bool(number % 2)):
                samples[name, kind, keys].append(
                    loads[name].run(partial(request, kind, keys), options.requests)
                )
    sys.exit("\n".join(report(kinds, samples)) or None)


if __name__ == "__main__":
    main()
