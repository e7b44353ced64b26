"""Measure the CPU time that each shortcut saves, on real processes and on the load that it serves.

Two clusters take turns, one of which has the shortcut turned off. A figure is the median, over the rounds, of
the share of CPU time that the shortcut saves: in all nodes together, and in the busiest node. Use an idle
machine. The README in this folder has the results.
"""

import argparse
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from statistics import median

from benchmarks.cliffs.connection import wait_for
from benchmarks.cliffs.load import Sample, measure
from benchmarks.cliffs.operations import Steps, plain_set
from benchmarks.cliffs.options import THIS_BUILD
from benchmarks.cliffs.rows import BY_TITLE, Row
from benchmarks.cliffs.servers import PORTS_PER_CLUSTER, VALUE, Program, Server, comity, settle, sharded
from benchmarks.scale.load import reshard
from benchmarks.shortcuts.switches import turn_off

ROOT = Path(__file__).parents[2]
HOST = "127.0.0.1"
CPU_SECONDS = 0.3


@contextmanager
def nine_nodes(program: Program, port: int) -> Iterator[Server]:
    """Run nine shards with three replicas each, so that a node proxies two thirds of its commands."""
    with comity(program, port, 9) as server:
        reshard(server, 9, "REPLICAS", 3)
        server.wait_for_even_leaders()
        server.name = "nine nodes"  # There is no single leader to aim the load at.
        yield server


@contextmanager
def gateway(program: Program, port: int) -> Iterator[Server]:
    """Run 16 shards on three nodes, and a gateway that receives the load."""
    with sharded(program, port) as server:
        members = ",".join(f"{n + 1}={HOST}:{port + 100 + n}/{HOST}:{port + n}" for n in range(3))
        server.pids.append(
            server.spawn(
                *(*program, "serve", "--gateway", "--node", 4, "--data", "gateway", "--members", members),
                *("--redis", f"{HOST}:{port + 3}", "--peer", f"{HOST}:{port + 103}"),
                *("--admin", f"{HOST}:{port + 203}", "--with-database-0"),
            )
        )
        server.name, server.ports = "gateway", [port + 3]
        wait_for(lambda: server.admin("SET", "key:0", ""), "the gateway")
        yield server


def _row(title: str, clients: int = 32) -> Row:
    return replace(BY_TITLE[title], title=f"{title}, {clients} clients", clients=clients)


def _at_gateway(title: str) -> Row:
    return replace(BY_TITLE[title], title=f"gateway, 16 shards: {title}", cluster=gateway, clients=64)


def _on_nine_nodes(title: str) -> Row:
    options = {"cluster": nine_nodes, "nodes": (*range(9),), "clients": 288}
    return replace(BY_TITLE[title], title=f"9 nodes: {title}, 288 clients", **options)


def _ten_transactions(server: Server, client: int, done: int) -> Steps:
    yield [each for _ in range(10) for each in (("MULTI",), ("SET", server.key(), VALUE), ("EXEC",))]


MIGRATION = Row("splitting and merging 10,000 keys", plain_set)
"""A row without clients; see `sample`."""

LOADS: dict[str, list[Row]] = {
    "direct dispatch": [_row("GET")],
    "direct transactions": [_row("MULTI, 2 SETs")],
    "fast path": [_row("SET", 1)],
    "linger": [_row("SET")],
    "gathering": [_row("clients on all nodes: SET")],
    "waves": [_row("16 shards: SET", 64)],
    "shard steps": [_row("16 shards: SET", 64)],
    "shared confirmations": [_row("16 shards: GET")],
    "shared requests": [_at_gateway("SET")],
    "relay holds": [_at_gateway("SET"), _at_gateway("GET"), _on_nine_nodes("SET"), _on_nine_nodes("GET")],
    "batched reads": [_at_gateway("GET"), _on_nine_nodes("GET")],
    "pop handoffs": [_row("LPUSH to 50 waiting BRPOPs", 4)],
    "deferred peeks": [_row("LPUSH to 50 waiting BRPOPs", 4)],
    "script rotation": [_row("limiter, one key, all nodes")],
    "combined pipelines": [Row("10 MULTIs, 1 client", _ten_transactions, clients=1)],
    "record blocks": [MIGRATION],
}


@contextmanager
def build_without(shortcut: str) -> Iterator[Program]:
    """Yield a command that runs comity with a shortcut turned off, in the processes that it starts too."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").write_text(
            f"from benchmarks.shortcuts.switches import turn_off\nturn_off({shortcut!r})\n"
        )
        yield ("env", f"PYTHONPATH={folder}:{ROOT}", *THIS_BUILD)


def sample(server: Server, row: Row) -> Sample:
    """Run a row once."""
    if row is not MIGRATION:
        return measure(server, row, row.clients, CPU_SECONDS)
    before, began_s = server.cpu_us(), time.monotonic()
    reshard(server, 1 + len(server.keyspace().get("shards", [None])) % 2)
    used = [after - earlier for after, earlier in zip(server.cpu_us(), before, strict=True)]
    return Sample(sum(used), max(used), 1 / (time.monotonic() - began_s))


def compare(row: Row, with_it: Server, without_it: Server, rounds: int) -> str:
    """Run a row on both clusters in alternating order, and describe the savings."""
    pairs: list[tuple[Sample, Sample]] = []
    for number in range(rounds):
        order = (with_it, without_it) if number % 2 else (without_it, with_it)
        samples = {server: sample(server, row) for server in order}
        pairs.append((samples[with_it], samples[without_it]))
    total = median(1 - on.cpu_us / off.cpu_us for on, off in pairs)
    busiest = median(1 - on.busiest_us / off.busiest_us for on, off in pairs)
    rate = median(on.per_second / off.per_second for on, off in pairs)
    return f"saves {total:4.0%} in all, {busiest:4.0%} in the busiest node; {rate:.2f} times the rate"


def report(shortcut: str, rows: list[Row], options: argparse.Namespace) -> None:
    """Measure a shortcut on rows that share a kind of cluster."""
    turn_off(shortcut)  # In `sitecustomize`, Python would only print an error of this call.
    with ExitStack() as stack:
        builds = (THIS_BUILD, stack.enter_context(build_without(shortcut)))
        with_it, without_it = (
            stack.enter_context(rows[0].cluster(build, options.base_port + number * PORTS_PER_CLUSTER))
            for number, build in enumerate(builds)
        )
        for server in (with_it, without_it):
            server.fill()
            settle(server, 20)
        for row in rows:
            result = compare(row, with_it, without_it, options.rounds)
            print(f"{shortcut:21}{row.title:44}{result}", flush=True)


def main() -> None:
    """Print a line for each shortcut and load."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.shortcuts", description=__doc__)
    parser.add_argument("--only", default="", metavar="REGEX", help="measure the shortcuts that match")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--base-port", type=int, default=17000, help="the first of 600 ports on 127.0.0.1")
    options = parser.parse_args()
    for shortcut, rows in LOADS.items():
        if re.search(options.only, shortcut):
            for _, alike in groupby(rows, lambda row: row.cluster):
                report(shortcut, list(alike), options)


if __name__ == "__main__":
    main()
