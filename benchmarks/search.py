"""Measure searches on three nodes, with a client at the leader.

  selective  The CPU time of all nodes for a query that matches ten documents, as one data set grows. Each
             query asks for other documents, so a large index does not fit into the caches.
  ranked     The same for the ten best of 1,000 matches, which are spread evenly over all keys. Each size
             has its own cluster, and they take turns.
  knn        The time of a search for the ten nearest vectors, beside a matrix product and a partition in
             plain NumPy. They take turns, first on idle nodes and then while vectors are written.

Use an idle machine. The exit code is 1 if a query costs more than twice as much at the last size as at the
first, if KNN takes more than twice NumPy's time or exceeds its cache, or if a search causes an election.
"""

import argparse
import random
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from statistics import median
from urllib.request import urlopen

import numpy as np

from benchmarks.cliffs.connection import Command, Connection, wait_for
from benchmarks.cliffs.options import THIS_BUILD
from benchmarks.cliffs.servers import Server, comity, settle
from comity.units import MIB

MAX_RATIO = 2.0
MATCHES = 10
LOADERS, LOAD_BATCH = 2, 500
SETTLE_S = 60
SELECTIVE_QUERIES = {
    "Tag": "@owner:{{u{owner}}}",
    "Numeric range": "@position:[{first} {last}]",
    "Tag and a tag of half the documents": "@half:{{h{half}}} @owner:{{u{owner}}}",
}
QUERIES_PER_ROUND = 200
RANKED_MATCHES = 1000
RANKED_PER_ROUND = 10
KNN_PER_ROUND = 10
BLAS_SPIN_S = 0.3
"""The threads of this process's NumPy keep the CPUs busy for less than this after a product."""
WRITE_INTERVAL_S = 0.02
PING_INTERVAL_S = 0.005
ADMIN_PORT_OFFSET = 200


def load(server: Server, numbers: range, write: Callable[[int], Command]) -> None:
    """Send a write for each number, and wait until the nodes are idle."""

    def send_share(loader: int) -> None:
        with closing(server.connect()) as connection:
            for start in range(loader * LOAD_BATCH, len(numbers), LOADERS * LOAD_BATCH):
                connection.pipeline([write(number) for number in numbers[start : start + LOAD_BATCH]])

    start_s = time.monotonic()
    with ThreadPoolExecutor(LOADERS) as pool:
        list(pool.map(send_share, range(LOADERS)))
    print(f"loaded {len(numbers):,} documents in {time.monotonic() - start_s:.0f} s", file=sys.stderr)
    settle(server, SETTLE_S)
    server.aim_at_leader()


@contextmanager
def repeating(server: Server, interval_s: float, action: Callable[[Connection], object]) -> Iterator[None]:
    """Call `action` at intervals on another thread, with its own connection."""
    stopped = threading.Event()

    def repeat() -> None:
        with closing(server.connect()) as connection:
            due_s = time.monotonic()
            while not stopped.wait(due_s - time.monotonic()):
                action(connection)
                due_s = max(due_s + interval_s, time.monotonic())

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        task.result()


def elapsed_ms(function: Callable[..., object], *arguments: object) -> float:
    """Return the time that a call takes."""
    start_s = time.perf_counter()
    function(*arguments)
    return 1000 * (time.perf_counter() - start_s)


# -- selective queries


def document(number: int) -> Command:
    """Return the write of a document. Each owner has `MATCHES` of them."""
    owner = number // MATCHES
    return "HSET", f"doc:{number:08}", "owner", f"u{owner}", "half", f"h{owner % 2}", "position", number


def query_cpu_us(server: Server, query: str, size: int, rng: random.Random) -> float:
    """Return the CPU time for each query of one round."""
    with closing(server.connect()) as connection:
        before_us = sum(server.cpu_us())
        for _ in range(QUERIES_PER_ROUND):
            owner = rng.randrange(size // MATCHES)
            first = owner * MATCHES
            text = query.format(owner=owner, half=owner % 2, first=first, last=first + MATCHES - 1)
            reply = connection("FT.SEARCH", "docs", text, "DIALECT", 2)
            if reply[1::2] != [document(first + n)[1].encode() for n in range(MATCHES)]:
                sys.exit(f"{text} has returned {reply}")
        return (sum(server.cpu_us()) - before_us) / QUERIES_PER_ROUND


def selective(options: argparse.Namespace) -> list[str]:
    """Print the table of selective queries, and return the missed goals."""
    sizes, rng = sorted(options.sizes), random.Random(0)
    costs: dict[str, list[float]] = {title: [] for title in SELECTIVE_QUERIES}
    with comity(THIS_BUILD, options.base_port, options.nodes) as server:
        schema = ("owner", "TAG", "half", "TAG", "position", "NUMERIC")
        wait_for(
            lambda: server.admin(
                "FT.CREATE", "docs", "ANALYSIS", "plain", "PREFIX", 1, "doc:", "SCHEMA", *schema
            ),
            "an index",
        )
        for loaded, size in zip([0, *sizes], sizes, strict=False):
            load(server, range(loaded, size), document)
            rounds = [
                [query_cpu_us(server, query, size, rng) for query in SELECTIVE_QUERIES.values()]
                for _ in range(options.rounds)
            ]
            for each, measured in zip(costs.values(), zip(*rounds, strict=True), strict=True):
                each.append(median(measured))
    return report_growth(sizes, costs)


def report_growth(sizes: list[int], costs: dict[str, list[float]]) -> list[str]:
    """Print the cost of each query at each size, and return the missed goals."""
    print("| Query | " + " | ".join(f"{size:,} documents" for size in sizes) + " | Ratio |")
    print("|---" + "|--:" * (len(sizes) + 1) + "|")
    for title, each in costs.items():
        print(f"| {title} | " + " | ".join(f"{us:,.0f} µs" for us in each) + f" | {each[-1] / each[0]:.2f} |")
    return [f"{title}: the cost grows" for title, each in costs.items() if each[-1] > MAX_RATIO * each[0]]


# -- ranked queries


def article(words: int, number: int) -> Command:
    """Return the write of a document that has one of `words` words. A few have it twice, and are the best."""
    is_best = (number // words + 1) % (RANKED_MATCHES // MATCHES) == 0
    return "HSET", f"doc:{number:08}", "body", f"w{number % words} " * (1 + is_best)


def ranked_cpu_us(server: Server, words: int, rng: random.Random) -> float:
    """Return the CPU time for each query of one round."""
    step = RANKED_MATCHES // MATCHES
    with closing(server.connect()) as connection:
        before_us = sum(server.cpu_us())
        for word in rng.choices(range(words), k=RANKED_PER_ROUND):
            reply = connection("FT.SEARCH", "docs", f"w{word}", "SCORER", "BM25STD", "WITHSCORES")
            best = [
                article(words, word + words * n)[1].encode() for n in range(step - 1, RANKED_MATCHES, step)
            ]
            if reply[0] != RANKED_MATCHES or reply[1::3] != best:
                sys.exit(f"w{word} has returned {reply}")
        return (sum(server.cpu_us()) - before_us) / RANKED_PER_ROUND


def ranked(options: argparse.Namespace) -> list[str]:
    """Print the row of ranked queries, and return the missed goals."""
    vocabularies, rng = [max(1, size // RANKED_MATCHES) for size in sorted(options.sizes)], random.Random(0)
    with ExitStack() as stack:
        servers = {}
        for at, words in enumerate(vocabularies):
            port = options.base_port + at * options.nodes
            server = servers[words] = stack.enter_context(comity(THIS_BUILD, port, options.nodes))
            create = ("FT.CREATE", "docs", "ANALYSIS", "plain", "PREFIX", 1, "doc:", "SCHEMA", "body", "TEXT")
            wait_for(partial(server.admin, *create), "an index")
            load(server, range(words * RANKED_MATCHES), partial(article, words))
        rounds = [
            [ranked_cpu_us(servers[each], each, rng) for each in vocabularies] for _ in range(options.rounds)
        ]
    costs = [*map(median, zip(*rounds, strict=True))]
    sizes = [words * RANKED_MATCHES for words in vocabularies]
    return report_growth(sizes, {"Ten best of 1,000 matches": costs})


# -- nearest neighbors


class Vectors:
    """Random vectors of length 1, which every metric ranks by their inner product."""

    def __init__(self, count: int, dimensions: int) -> None:
        self.rng, self.dimensions = np.random.default_rng(0), dimensions
        self.matrix = self.draw(count)
        self.written = 0

    def draw(self, count: int) -> np.ndarray:
        """Return new vectors."""
        vectors = self.rng.standard_normal((count, self.dimensions), np.float32)
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    def write(self, row: int, vector: np.ndarray | None = None) -> Command:
        """Return the write of a row of the matrix, or of another vector in its place."""
        return "HSET", f"vector:{row:08}", "v", (self.matrix[row] if vector is None else vector).tobytes()

    def write_some(self, connection: Connection, count: int) -> None:
        """Replace vectors at the nodes. One write in ten adds a vector."""
        rows = self.rng.integers(len(self.matrix) * 10 // 9, size=count).tolist()
        connection.pipeline(list(map(self.write, rows, self.draw(count))))
        self.written += count

    def plain_search(self, query: np.ndarray) -> list[int]:
        """Return the nearest rows."""
        distances = 1 - self.matrix @ query
        rows = np.argpartition(distances, MATCHES)[:MATCHES]
        return rows[np.argsort(distances[rows])].tolist()


def search(connection: Connection, query: np.ndarray) -> list[int]:
    """Return the nearest rows, as the nodes find them."""
    reply = connection(
        *("FT.SEARCH", "vectors", f"*=>[KNN {MATCHES} @v $q AS distance]", "PARAMS", 2, "q", query.tobytes()),
        *("RETURN", 1, "distance", "SORTBY", "distance", "DIALECT", 2),
    )
    return [int(key.partition(b":")[2]) for key in reply[1::2]]


def metric(server: Server, name: str) -> float:
    """Return a metric of the node that receives the searches."""
    with urlopen(f"http://127.0.0.1:{server.ports[0] + ADMIN_PORT_OFFSET}/metrics") as response:
        return float(re.findall(rf"^{name} (\S+)", response.read().decode(), re.MULTILINE)[0])


def compare(connection: Connection, vectors: Vectors, rounds: int) -> tuple[float, float, list[float]]:
    """Return the median times of the nodes and of plain NumPy, and the ratio in each round."""
    own, plain = [], []
    for _ in range(rounds):
        queries = vectors.draw(KNN_PER_ROUND)
        plain.append(median(elapsed_ms(vectors.plain_search, query) for query in queries))
        time.sleep(BLAS_SPIN_S)
        own.append(median(elapsed_ms(search, connection, query) for query in queries))
    return median(own), median(plain), [a / b for a, b in zip(own, plain, strict=True)]


def knn(options: argparse.Namespace) -> list[str]:
    """Print the table of vector searches, and return the missed goals."""
    vectors, cache_bytes = Vectors(options.vectors, options.dimensions), options.cache_mib * MIB
    with comity(
        ("env", f"COMITY_VECTOR_CACHE_BYTES={cache_bytes}", *THIS_BUILD), options.base_port, options.nodes
    ) as server:
        space = ("TYPE", "FLOAT32", "DIM", options.dimensions, "DISTANCE_METRIC", options.metric)
        schema = ("SCHEMA", "v", "VECTOR", "FLAT", len(space), *space)
        wait_for(lambda: server.admin("FT.CREATE", "vectors", "PREFIX", 1, "vector:", *schema), "an index")
        load(server, range(options.vectors), vectors.write)
        first_term, pings_ms, queries = server.term(), [0.0], vectors.draw(KNN_PER_ROUND)
        with closing(server.connect()) as connection:
            with repeating(server, PING_INTERVAL_S, lambda other: pings_ms.append(elapsed_ms(other, "PING"))):
                cold_ms = elapsed_ms(search, connection, queries[0])
            if any(set(search(connection, query)) != set(vectors.plain_search(query)) for query in queries):
                sys.exit("the nodes have found other vectors than NumPy")
            rows = {"Idle": compare(connection, vectors, options.rounds)}
            count, start_s = max(1, round(options.writes * WRITE_INTERVAL_S)), time.monotonic()
            with repeating(server, WRITE_INTERVAL_S, lambda other: vectors.write_some(other, count)):
                busy = compare(connection, vectors, options.rounds)
            rows[f"{vectors.written / (time.monotonic() - start_s):,.0f} writes/s"] = busy
        used_bytes, elections = metric(server, "comity_vector_cache_bytes"), server.term() - first_term
    print("| Load | KNN | Plain NumPy | Ratio | Range |\n|---|--:|--:|--:|--:|")
    for title, (own_ms, plain_ms, ratios) in rows.items():
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"| {title} | {own_ms:.1f} ms | {plain_ms:.1f} ms | {median(ratios):.2f} | {spread} |")
    print(f"\nFirst search: {cold_ms:,.0f} ms, during which the slowest PING took {max(pings_ms):.0f} ms.")
    print(f"Cache: {used_bytes / MIB:.0f} of {options.cache_mib} MiB. Elections: {elections}.")
    missed = [f"{title}: KNN is too slow" for title, row in rows.items() if median(row[2]) > MAX_RATIO]
    if used_bytes > cache_bytes:
        missed.append("the cache exceeds its size")
    if elections:
        missed.append("there was an election")
    return missed


PARTS = {"selective": selective, "ranked": ranked, "knn": knn}


def main() -> int:
    """Run the chosen parts."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.search", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--only", choices=PARTS, help="run one part")
    parser.add_argument("--sizes", type=int, nargs="+", default=[100_000, 1_000_000], help="documents")
    parser.add_argument("--nodes", type=int, default=3, help="one node loads the documents sooner")
    parser.add_argument("--vectors", type=int, default=100_000)
    parser.add_argument("--dimensions", type=int, default=384)
    parser.add_argument("--metric", choices=["COSINE", "IP", "L2"], default="COSINE")
    parser.add_argument("--cache-mib", type=int, default=256, help="each node's vector_cache_bytes")
    parser.add_argument("--writes", type=int, default=200, help="vectors written per second")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--base-port", type=int, default=17000)
    options = parser.parse_args()
    if options.rounds < 1 or min(*options.sizes, options.vectors) <= MATCHES:
        parser.error(f"--rounds must be positive, and --sizes and --vectors above {MATCHES}")
    missed = []
    for name in [options.only] if options.only else PARTS:
        missed += PARTS[name](options)
        print(flush=True)
    for goal in missed:
        print(f"MISSED: {goal}")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
