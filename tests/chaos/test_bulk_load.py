"""A bulk load on a CPU-starved machine gets backpressure, not errors, and triggers no election."""

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from comity.chaos.cluster import Cluster

KEYS = 5_000_000
AT_ONCE = 1_000


@pytest.mark.soak
@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not installed")
def test_bulk_load_on_busy_machine_causes_no_error_or_election(tmp_path: Path) -> None:
    with Cluster(directory=tmp_path) as cluster, ExitStack() as ended:
        cluster.start()
        leader = cluster.wait_leader()
        initial_term = term_of(cluster)
        for _ in range(2):
            ended.callback(subprocess.Popen([sys.executable, "-c", "while True: pass"]).kill)
        command = ["redis-cli", "-p", str(leader.endpoint.redis_port), "--pipe"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
            ended.callback(load.kill)
            assert load.stdin is not None
            assert load.stdout is not None
            for first in range(0, KEYS, AT_ONCE):
                numbers = range(first, first + AT_ONCE)
                load.stdin.write(b"".join(b"SET key:%d value:%d\r\n" % (each, each) for each in numbers))
            load.stdin.close()
            assert load.stdout.read().splitlines()[-1] == b"errors: 0, replies: %d" % KEYS
        assert term_of(cluster) == initial_term


def term_of(cluster: Cluster) -> int:
    """Return the highest term that any node has seen."""
    return max(int((node.status() or {})["groups"]["default"]["term"]) for node in cluster.nodes)
