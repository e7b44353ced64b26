"""Measure what it costs the nodes where clients connect, and how often.

Three nodes have TLS and encryption at rest, and the clients are a restricted user. They replay commands like
those of the libraries, because the real ones would leave the nodes too little of this machine. The layouts of
a row take turns, in a different order each round, and each figure is the median of the rounds:
  CPU        microseconds per request or job, summed over the nodes
  busiest    the same for the busiest node
  x          as a multiple of the row's first layout in the same round, with the range of the rounds

With --before, the exit code is 1 if many spread clients cost the busiest node over 0.8 of that build's
leader, or if few clients at the leader cost the nodes over 1.05 of that build's. Use an idle machine.
"""

import argparse
import copy
import itertools
import re
import resource
import selectors
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from statistics import median
from typing import NamedTuple

from benchmarks.cliffs import job_queue
from benchmarks.cliffs.connection import flat, wait_for
from benchmarks.cliffs.load import Client, Sample, drive, sample
from benchmarks.cliffs.operations import RECONNECT, Operation, Steps
from benchmarks.cliffs.options import argument_parser, build
from benchmarks.cliffs.report import Rounds, ratio
from benchmarks.cliffs.servers import PORTS_PER_CLUSTER, VALUE, Program, Server, comity
from benchmarks.haproxy import haproxy

FEW, MANY, PHP_WORKERS = 12, 384, 12
LIMITS = {MANY: ("spread", "busiest_us", 0.8), FEW: ("leader", "cpu_us", 1.05)}
"""By the number of clients: a layout, its figure, and the most that it may be as a multiple of --before's."""
ADMIN_PORT_OFFSET, HAPROXY_PORT_OFFSET = 200, 50
VISIT_REQUESTS = 10
FRAGMENT, MESSAGE = VALUE * 2, VALUE * 4


def django_request(server: Server, client: int, done: int) -> Steps:
    """Send the commands of a request to `benchmarks.applications.django_site`."""
    visit, earlier = divmod(done + client, VISIT_REQUESTS)
    session, fragments = f"session:{client}:{visit}", [f"page:{client}:{visit}:{n}" for n in range(4)]
    if earlier:
        yield [("GET", session)]
    yield [("MGET", *fragments)]
    if not earlier:
        expiries = [("EXPIRE", key, 300) for key in fragments]
        yield [("MULTI",), ("MSET", *flat((key, FRAGMENT) for key in fragments)), *expiries, ("EXEC",)]
    yield [("GET" if earlier else "EXISTS", session)]
    yield [("SET", session, VALUE, "EX", 3600)]


def celery_job(server: Server, client: int, done: int) -> Steps:
    """Send a job, take one, store its result, acknowledge it, and read the result."""
    tag, result = f"{client}:{done}", f"result:{client}:{done}"
    yield [("LPUSH", "celery", MESSAGE)]
    assert (yield [("BRPOP", "celery", 30)]) != [None], "a job was lost"
    yield [("MULTI",), ("ZADD", "unacked_index", done, tag), ("HSET", "unacked", tag, MESSAGE), ("EXEC",)]
    yield [("GET", result)]
    yield [("MULTI",), ("SETEX", result, 3600, VALUE), ("PUBLISH", result, VALUE), ("EXEC",)]
    yield [("MULTI",), ("ZREM", "unacked_index", tag), ("HDEL", "unacked", tag), ("EXEC",)]
    assert (yield [("GET", result)]) == [VALUE], "a result was lost"


def php_session(server: Server, client: int, done: int) -> Steps:
    """Read and write a session."""
    yield [("GET", f"session:{client}")]
    yield [("SETEX", f"session:{client}", 1440, VALUE)]


def php_session_on_new_connection(server: Server, client: int, done: int) -> Steps:
    """Connect and log in first."""
    yield RECONNECT
    yield server.greeting
    yield from php_session(server, client, done)


LOADS: dict[str, Operation] = {"Django": django_request, "Celery": celery_job, "BullMQ": job_queue.job}


class Layout(NamedTuple):
    """What the clients do, and where."""

    server: Server
    operation: Operation
    nodes: Sequence[int] = (0,)
    """The nodes that the clients connect to; 0 is the leader."""


@contextmanager
def secure_cluster(program: Program, port: int) -> Iterator[Server]:
    """Run a cluster with the manual's user for job queues."""
    with comity(program, port, secure=True) as server:
        rules = ("on", ">secret", "~*", "&*", "+@all", "-@admin", "-@dangerous")
        wait_for(lambda: server.admin("ACL", "SETUSER", "app", *rules), "the user")
        server.greeting = [("AUTH", "app", "secret")]
        with job_queue.with_scripts(server):
            yield server


@contextmanager
def behind_haproxy(server: Server) -> Iterator[Server]:
    """Yield the cluster as the clients of the shipped HAProxy file see it."""
    front = copy.copy(server)
    front.ports, front.tls = [min(server.ports) + HAPROXY_PORT_OFFSET], None
    nodes = [(f"127.0.0.1:{port}", f"127.0.0.1:{port + ADMIN_PORT_OFFSET}") for port in server.ports]
    process = haproxy(server.home, front.ports[0], nodes, str(server.home / "data/secrets/ca.crt"))
    with ExitStack() as stack:
        stack.callback(process.kill)
        process.start()
        wait_for(lambda: front.admin("PING"), "HAProxy")
        yield front


def compare(layouts: Mapping[str, Layout], count: int, options: argparse.Namespace) -> Rounds:
    """Run `count` clients in each layout. They stay connected, so that the rounds can be short."""
    servers = [layout.server for layout in layouts.values()]
    runs: dict[str, Callable[[], Sample]] = {}
    for server in servers:
        if len(server.ports) > 1:
            server.aim_at_leader()
    terms = [server.term() for server in servers]
    with ExitStack() as stack:
        for name, (server, operation, nodes) in layouts.items():
            selector = stack.enter_context(selectors.DefaultSelector())
            places = itertools.islice(itertools.cycle(nodes), count)
            clients = [stack.enter_context(closing(Client(server, operation, n, selector))) for n in places]
            drive(clients, selector, {}, lambda done: done >= count)
            runs[name] = partial(sample, server, clients, selector, {}, options.cpu_seconds)
        orders = itertools.islice(itertools.cycle(itertools.permutations(runs)), options.rounds)
        rounds = [{name: runs[name]() for name in order} for order in orders]
    if terms != [server.term() for server in servers]:
        raise SystemExit("a leader changed during the rounds; repeat them on an idle machine")
    return rounds


def show(title: str, names: Sequence[str], rounds: Rounds) -> None:
    """Print a line of the table for each layout."""
    for name in names:
        cells = [title, name]
        for field in ("cpu_us", "busiest_us"):
            own, first = ([getattr(each[which], field) for each in rounds] for which in (name, names[0]))
            times = [one / other for one, other in zip(own, first, strict=True)]
            cells += [f"{median(own):,.0f}", f"{median(times):.2f} ({min(times):.2f} to {max(times):.2f})"]
        print(f"| {' | '.join(cells)} |", flush=True)


def miss(count: int, rounds: Rounds) -> str:
    """Describe the limit that a row with `count` clients exceeds, or return ""."""
    layout, field, limit = LIMITS[count]
    found = ratio([{**each, "comity": each[layout]} for each in rounds], "before", field)
    return f"{field} is {found:.2f} of before; the limit is {limit:g}" if found and found > limit else ""


def measure_short_connections(server: Server, options: argparse.Namespace) -> None:
    """Compare a connection for each request with persistent ones."""
    layouts = {
        "persistent": Layout(server, php_session),
        "connects": Layout(server, php_session_on_new_connection),
    }
    with ExitStack() as stack:
        if shutil.which("haproxy"):
            front = stack.enter_context(behind_haproxy(server))
            layouts["connects through HAProxy"] = Layout(front, php_session_on_new_connection)
        show(f"PHP, {PHP_WORKERS} clients", [*layouts], compare(layouts, PHP_WORKERS, options))


def main() -> int:
    """Run the rows, and print the table and the missed limits."""
    parser = argument_parser("benchmarks.spreading", __doc__)
    parser.add_argument("--before", type=build, metavar="BUILD", help="also measure an earlier build")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--cpu-seconds", type=float, default=1.3, help="the nodes' CPU time in each run")
    options, misses = parser.parse_args(), []
    if options.rounds < 1:
        parser.error("--rounds must be positive")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        server = stack.enter_context(secure_cluster(options.comity, options.base_port))
        port = options.base_port + PORTS_PER_CLUSTER
        before = options.before and stack.enter_context(secure_cluster(options.before, port))
        print("| Row | Layout | CPU | x | busiest | x |\n|---|---|--:|--:|--:|--:|")
        for count, (load, operation) in itertools.product(LIMITS, LOADS.items()):
            if not re.search(options.only, title := f"{load}, {count} clients"):
                continue
            layouts = {"before": Layout(before, operation)} if before else {}
            layouts |= {"leader": Layout(server, operation), "spread": Layout(server, operation, (0, 1, 2))}
            show(title, [*layouts], rounds := compare(layouts, count, options))
            if text := miss(count, rounds):
                misses.append(f"missed: {title}: {text}")
        if re.search(options.only, f"PHP, {PHP_WORKERS} clients"):
            measure_short_connections(server, options)
    print(*misses, sep="\n")
    return int(bool(misses))


if __name__ == "__main__":
    sys.exit(main())
