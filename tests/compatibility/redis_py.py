"""Run redis-py's own tests against three nodes, with its clients and with comity's, and name what differs.

    pip download --no-deps --no-binary redis redis==8.1.0 && tar xf redis-8.1.0.tar.gz
    pip install pytest-asyncio pytest-timeout
    python -m tests.compatibility.redis_py redis-8.1.0

The tests are redis-py's, and stay where they are. Their fixtures bring a pool of their own, with which
`comity.Client` would be `redis.Redis`. So this file is also a plugin of pytest that gives them comity's pool.
"""

import argparse
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import redis
import redis.asyncio

import comity
from comity.chaos.cluster import Cluster
from comity.client import async_connections, connections
from comity.client.options import Options

UNITS = ("commands", "pipeline", "scripting", "lock", "encoding", "hash", "pubsub", "monitor")
FILES = (
    *(f"tests/test_{name}.py" for name in (*UNITS, "function", "multiprocessing")),
    *(f"tests/test_asyncio/test_{name}.py" for name in UNITS),
)
"""The test files that send commands to a single server without modules."""
MARKS = "not onlycluster and not redismod and not ssl and not replica and not cp_integration"
OUTCOME = re.compile(r"^(PASSED|FAILED|ERROR) (tests/.*?)(?: - .*)?$", re.MULTILINE)


def pytest_configure() -> None:
    """Patch redis-py so that its test fixtures create comity's clients. pytest calls this plugin hook."""
    for module, own, pool, kinds in (
        (redis, comity.Client, connections.ConnectionPool, connections.FAILOVER_CLASSES),
        (
            redis.asyncio,
            comity.AsyncClient,
            async_connections.AsyncConnectionPool,
            async_connections.FAILOVER_CLASSES,
        ),
    ):
        vars(module)["Redis"] = _adopting(own, pool, kinds, module.ConnectionPool)


def _adopting(own: Any, pool: Any, kinds: Any, plain: Any) -> type:
    def begin(self: Any, *args: Any, **given: Any) -> None:
        like: Any = given.get("connection_pool")
        if like.__class__ == plain and like.connection_class in kinds:
            given["connection_pool"] = pool(like, Options.extract(dict(like.connection_kwargs)))
        own.__init__(self, *args, **given)

    return type("Redis", (own,), {"__init__": begin})


def passed(source: Path, file: str, *plugin: str) -> tuple[set[str], str]:
    """Run a test file against a new cluster, and return the names of the passing tests and pytest's
    output.
    """
    path = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
    with Cluster(3) as cluster:
        cluster.start()
        url = f"redis://{cluster.wait_leader().endpoint.redis_address}/0"
        command = [sys.executable, "-m", "pytest", file, "-m", MARKS, "-qrA", "--tb=native", *plugin]
        command += [f"--redis-url={url}", f"--redis-mod-url={url}", "--timeout=20"]
        environment = {**os.environ, "PYTHONPATH": path}
        done = subprocess.run(
            command, cwd=source, env=environment, capture_output=True, text=True, check=False
        )
    found = OUTCOME.findall(done.stdout)
    if done.returncode not in (0, 1):
        raise SystemExit(done.stdout + done.stderr)
    return {name for _, name in found} - {name for word, name in found if word != "PASSED"}, done.stdout


def main() -> int:
    """Compare the two clients. Return 1 if any test passes only with redis-py's own client."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("source", type=Path, help="the sources of redis-py")
    parser.add_argument("--only", nargs="+", default=FILES, metavar="FILE")
    chosen = parser.parse_args()
    worse = 0
    for file in chosen.only:
        stock, _ = passed(chosen.source, file)
        own, output = passed(chosen.source, file, "-p", Path(__file__).stem)
        print(f"{file}: {len(stock)} pass with redis-py's client, {len(stock & own)} of them with comity's")
        if stock - own:
            log = (chosen.source / file).with_suffix(".log")
            log.write_text(output)
            print(*(f"  {name}" for name in sorted(stock - own)), f"  see {log}", sep="\n")
        worse += len(stock - own)
    return int(worse > 0)


if __name__ == "__main__":
    sys.exit(main())
