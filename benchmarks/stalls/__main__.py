"""How long one request at its limit keeps a node from serving a bystander, and how much memory it takes.

Each data set gets a new cluster, with a budget of 512 MiB for each node. A bystander in another process sends
a GET to another shard every 5 ms, from the request until the node is idle. For each size, the table has:
  hold   the most CPU time of the node between two replies to the bystander, in milliseconds
  CPU    the node's whole CPU time, including later work and the GETs
  MiB    the highest resident memory of any node
A size is the number of elements in a hash, set, sorted set, stream or database. From 200,000 on, all else has
its documented limit: requests, strings, documents, transactions, and a list of 5,000,000 elements. A smaller
size reduces those in proportion. `--sizes 5000000` has every collection at the limit, and takes hours.
The peers run only the last size. Kvrocks has several event loops, so its column is the whole CPU time.

Exits with 1 after an election or an error, if a request that changes no data holds the node for over 250 ms,
if a node exceeds its budget, or if ten times the size costs more than 15 times the CPU time. The writes that
hold the node for over 250 ms are listed at the end.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from shutil import which
from tempfile import NamedTemporaryFile

import hiredis

from benchmarks.cliffs.options import argument_parser
from benchmarks.cliffs.servers import PEERS, Program, Server, comity, peer
from benchmarks.stalls import bystander, report
from benchmarks.stalls.measuring import Result, measure
from benchmarks.stalls.rows import FULL_SIZE, DataSet, Row, Size
from benchmarks.stalls.table import DATA_SETS


@contextmanager
def cluster(program: Program, port: int, nodes: int) -> Iterator[Server]:
    """Run comity with the memory budget, and with a keyspace for the bystander."""
    with NamedTemporaryFile("w", suffix=".toml") as config:
        print(f'memory_bytes = "{report.BUDGET_MIB}mb"', file=config, flush=True)
        with comity(program, port, nodes, "--cluster-ports", "--config", config.name) as server:
            server.change("KEYSPACE", "CREATE", bystander.KEYSPACE)
            yield server


def run(
    start: Callable[[], AbstractContextManager[Server]], chosen: dict[DataSet, list[Row]], size: int
) -> dict[str, Result]:
    """Build each data set on a new server, and return the results of its rows by name."""
    results = {}
    for data, rows in chosen.items():
        with start() as server:
            try:
                server.admin("SET", bystander.KEY, "value")
                data.build(server, Size(size))
                for row in rows:
                    result = results[data.name_of(row)] = measure(server, row, Size(size))
                    print(server.name, size, data.name_of(row), result, *result.notes, file=sys.stderr)
            except (OSError, hiredis.ReplyError) as error:
                for row in rows:
                    results.setdefault(data.name_of(row), Result(notes=(f"NOT MEASURED: {error}"[:80],)))
    return results


def main() -> int:
    """Run the chosen rows, print the report, and return the exit status."""
    parser = argument_parser("benchmarks.stalls", __doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[FULL_SIZE])
    parser.add_argument("--nodes", type=int, default=1, help="more than one also shows elections")
    options = parser.parse_args()
    chosen = {
        data: rows
        for data in DATA_SETS
        if (rows := [row for row in data.rows if re.search(options.only, data.name_of(row))])
    }
    if not chosen:
        parser.error("--only matches no row")
    sizes = sorted(options.sizes)
    start = partial(cluster, options.comity, options.base_port, options.nodes)
    own = {size: run(start, chosen, size) for size in sizes}
    portable = {data: rows for data, rows in chosen.items() if data.runs_on_peers}
    peers = {
        name: run(partial(peer, name, options.base_port + 50), portable, sizes[-1])
        for name, command in PEERS.items()
        if not options.no_peers and which(command[0])
    }
    rows_by_name = {data.name_of(row): row for data, rows in chosen.items() for row in rows}
    return int(not report.show(rows_by_name, own, peers))


if __name__ == "__main__":
    sys.exit(main())
