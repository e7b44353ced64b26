"""Run the tests of redis-py and fakeredis on Valkey, and then those that pass there on a comity cluster.

    git clone https://github.com/redis/redis-py && git clone https://github.com/cunla/fakeredis-py
    python -m venv suites && suites/bin/pip install pytest pytest-asyncio pytest-timeout pytest-mock \\
        fakeredis hypothesis lupa numpy packaging pybreaker pyjwt pyprobables requests ujson valkey xxhash
    python -m tests.compatibility.client_suites --python suites/bin/python \\
        --redis-py redis-py --fakeredis fakeredis-py

The tests and their results (comity-logs/) stay in the clones. A later run repeats only the tests that have
not passed on comity, unless it has --fresh. `client_differences.py` lists the failures that are expected.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import redis
from tests.compatibility.client_differences import difference_of
from tests.support.waiting import until

START_S = 90
TEST_S = 20
CLUSTER_NODES = 6
"""Three primaries with a replica each, as redis-py's cluster tests expect."""
CLUSTER_PORT_OFFSET = 300

_SERVERLESS = ("test_scenario", "test_multidb", "maint_notifications", "test_observability", "test_auth")
"""The folders of redis-py's tests that use mocks only, or Redis Enterprise."""
_REDIS_PY = ("tests", *(f"--ignore-glob=*/{name}" for name in _SERVERLESS))
_BLOOM = ("tests/test_bloom.py", "tests/test_asyncio/test_bloom.py", "-k", "test_bf_ or test_create")
_JSON = ("tests/test_json.py", "tests/test_asyncio/test_json.py")
_SEARCH = ("tests/test_search.py",)
_STACK = ("ReJSON", "search")
_NEEDS_MORE = "not redismod and not ssl and not replica and not cp_integration"


class Suite(NamedTuple):
    """One way to run a project's tests."""

    project: str
    arguments: tuple[str, ...]
    is_cluster: bool = False
    has_reference: bool = True
    """False if the reference lacks the commands, so that every test must pass."""
    modules: tuple[str, ...] = ()
    """The modules whose tests run regardless of the version that the server reports."""


SUITES = {
    "standalone": Suite("redis_py", (*_REDIS_PY, "-m", f"not onlycluster and {_NEEDS_MORE}")),
    "cluster": Suite("redis_py", (*_REDIS_PY, "-m", f"not onlynoncluster and {_NEEDS_MORE}"), True),
    "fakeredis": Suite("fakeredis", ("test", "-m", "real")),
    "bloom": Suite("redis_py", _BLOOM, has_reference=False),
    "json-resp2": Suite("redis_py", (*_JSON, "--protocol=2"), has_reference=False, modules=("ReJSON",)),
    "json-resp3": Suite("redis_py", (*_JSON, "--protocol=3"), has_reference=False, modules=("ReJSON",)),
    "search-resp2": Suite("redis_py", (*_SEARCH, "--protocol=2"), has_reference=False, modules=_STACK),
    "search-resp3": Suite("redis_py", (*_SEARCH, "--protocol=3"), has_reference=False, modules=_STACK),
    "fakeredis-bloom": Suite(
        "fakeredis", ("test/test_stack/test_bloomfilter.py", "-m", "real"), has_reference=False
    ),
}

Results = dict[str, tuple[str, str]]
"""The outcome of each test, and the text of its failure."""


def _wait(is_ready: Callable[[], object]) -> None:
    until("a server starts", is_ready, START_S, retry_on=redis.RedisError)


@contextmanager
def _process(*command: object) -> Iterator[None]:
    with (
        tempfile.TemporaryDirectory() as directory,
        subprocess.Popen(list(map(str, command)), cwd=directory, stdout=subprocess.DEVNULL) as process,
    ):
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def valkey(program: str, port: int, is_cluster: bool) -> Iterator[list[int]]:
    """Run one reference server or a cluster of them, and yield their ports."""
    ports = list(range(port, port + (CLUSTER_NODES if is_cluster else 1)))
    with ExitStack() as stack:
        clients = [stack.enter_context(redis.Redis("127.0.0.1", each)) for each in ports]
        for each, client in zip(ports, clients, strict=True):
            options = ("--cluster-enabled", "yes", "--cluster-port", each + 100) if is_cluster else ()
            stack.enter_context(
                _process(program, "--bind", "127.0.0.1", "--port", each, "--save", "", *options)
            )
            _wait(client.ping)
        if is_cluster:
            addresses = [f"127.0.0.1:{each}" for each in ports]
            create = ["--cluster", "create", *addresses, "--cluster-replicas", "1", "--cluster-yes"]
            subprocess.run([program.replace("-server", "-cli"), *create], check=True, capture_output=True)
            _wait(lambda: all(_node_counts(client) == [2, 2, 2] for client in clients))
        for client in clients:
            client.close()
        yield ports


def _node_counts(client: redis.Redis) -> list[int]:
    """Return how many nodes are listed for each range of slots."""
    return [len(slots[2:]) for slots in client.execute_command("CLUSTER", "SLOTS")]


@contextmanager
def comity(port: int, is_cluster: bool) -> Iterator[list[int]]:
    """Run a cluster, and yield the ports for one kind of client."""
    up = (sys.executable, "-m", "comity", "up", "--base-port", port, "--cluster-ports", "--no-probe")
    first, nodes = (port + CLUSTER_PORT_OFFSET, CLUSTER_NODES) if is_cluster else (port, 3)
    with _process(*up, "--nodes", nodes, "--stop-with-parent", os.getpid()):
        with redis.Redis("127.0.0.1", port, db=9) as client:
            _wait(lambda: client.set("ready", 1) and client.flushall())
        if is_cluster:
            with redis.Redis("127.0.0.1", first) as client:
                client.config_set("comity-balance", "no")
                client.execute_command("KEYSPACE", "ALTER", "default", "SHARDS", 3, "REPLICAS", 2)
                _wait(lambda: _node_counts(client) == [2, 2, 2])
        yield list(range(first, first + nodes))


def read_results(path: Path) -> Results:
    """Return the latest result of each test."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {name: (outcome, text) for name, outcome, text in map(json.loads, lines)}


def run_tests(
    options: argparse.Namespace, suite: Suite, ports: list[int], results: Path, **selection: object
) -> bool:
    """Run the selected tests, append to `results`, and return False if the time ran out."""
    plan = results.with_suffix(".plan")
    settings = {"ports": ports, "results": str(results), "modules": suite.modules, **selection}
    plan.write_text(json.dumps(settings), encoding="utf-8")
    command = [options.python, "-m", "pytest", "-p", "suite_plugin", f"--timeout={TEST_S}", *suite.arguments]
    command += ["-q", "--tb=short", "--continue-on-collection-errors"]
    if options.keyword:
        command += ["-k", options.keyword]
    if suite.project == "redis_py":
        url = f"redis://localhost:{ports[0]}/0"
        command += [f"--redis-url={url}", f"--redis-mod-url={url}", f"--redis-cluster-nodes={len(ports)}"]
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parent), "COMITY_SUITE_PLAN": str(plan)}
    with (
        results.with_suffix(".log").open("w") as log,
        subprocess.Popen(command, cwd=results.parents[1], env=environment, stdout=log, stderr=log) as tests,
    ):
        try:
            status = tests.wait(options.seconds)
        except subprocess.TimeoutExpired:
            tests.send_signal(signal.SIGKILL)
            return False
    if status not in (0, 1, 5):  # Some have passed, some have failed, or none was left.
        raise SystemExit(f"pytest could not run the tests; see {log.name}")
    return True


def run_suite(options: argparse.Namespace, name: str) -> bool:
    """Run what is left of a suite and report on it. Return whether every failure has a reason."""
    suite = SUITES[name]
    logs = getattr(options, suite.project).resolve() / "comity-logs"
    logs.mkdir(exist_ok=True)
    theirs, ours = logs / f"{name}-reference.jsonl", logs / f"{name}-comity.jsonl"
    complete = theirs.with_suffix(".complete")
    for path in (theirs, ours, complete) if options.fresh else ():
        path.unlink(missing_ok=True)
    if not suite.has_reference:
        ours.unlink(missing_ok=True)
        with comity(options.port, suite.is_cluster) as ports:
            has_ended = run_tests(options, suite, ports, ours, wanted=None, finished=[])
        results = read_results(ours)
        return (
            report(name, [test for test in results if results[test][0] != "skipped"], results) and has_ended
        )
    if not complete.exists():
        with valkey(options.reference, options.port, suite.is_cluster) as ports:
            if not run_tests(options, suite, ports, theirs, wanted=None, finished=[*read_results(theirs)]):
                print(f"{name}: {len(read_results(theirs))} tests have run on {options.reference} so far")
                return False
        if not options.keyword:
            complete.touch()
    wanted = [test for test, (outcome, _) in read_results(theirs).items() if outcome == "passed"]
    before = read_results(ours)
    untried = [test for test in wanted if test not in before]
    if left := untried or [test for test in wanted if before[test][0] != "passed"]:
        with comity(options.port, suite.is_cluster) as ports:
            run_tests(options, suite, ports, ours, wanted=left, finished=[])
    return report(name, wanted, read_results(ours))


def report(name: str, wanted: list[str], results: Results) -> bool:
    """Print the counts of a suite, and return whether each of the `wanted` tests passed or has a reason."""
    tried = [test for test in wanted if test in results]
    reasons = {test: difference_of(test, results[test][1]) for test in tried if results[test][0] != "passed"}
    passed = len(tried) - len(reasons)
    print(f"{name}: {len(tried)} of {len(wanted)} tests have run on comity, and {passed} pass")
    for reason, count in Counter(filter(None, reasons.values())).most_common():
        print(f"{count:6}  {reason}")
    for test in (test for test, reason in reasons.items() if not reason):
        print(f"  {results[test][0]} without a reason: {test}")
    return len(tried) == len(wanted) and all(reasons.values())


def main() -> int:
    """Return 0 if every test that passes on the reference also passes on comity, or has a reason."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--redis-py", type=Path, help="a clone of redis/redis-py")
    parser.add_argument("--fakeredis", type=Path, help="a clone of cunla/fakeredis-py")
    parser.add_argument("--python", type=os.path.abspath, default=sys.executable, help="runs the tests")
    parser.add_argument("--reference", default="valkey-server", help="the server to compare with")
    parser.add_argument("--port", type=int, default=9001, help="the first port of the servers")
    parser.add_argument("--only", nargs="+", choices=SUITES, default=SUITES, help="run only these suites")
    parser.add_argument("-k", "--keyword", default="", help="select tests as pytest does")
    parser.add_argument("--seconds", type=float, help="stop each run of pytest after this long")
    parser.add_argument("--fresh", action="store_true", help="forget the earlier results")
    options = parser.parse_args()
    names = [name for name in options.only if getattr(options, SUITES[name].project)]
    if not names:
        parser.error("give --redis-py, --fakeredis or both")
    return sum(not run_suite(options, name) for name in names)


if __name__ == "__main__":
    sys.exit(main())
