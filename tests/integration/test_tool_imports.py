"""A command that only asks a node loads little, because imports are most of its time."""

import os
import re
import subprocess
import sys

import pytest

from comity.chaos.cluster import Cluster

pytestmark = pytest.mark.no_forks

NODE = {
    "comity.node.groups.local",
    "comity.server.node",
    "comity.simulator",
    *("lupa", "numpy", "rocksdict"),
}
HEAVY = {"comity.store.command_table", "prometheus_client"}
"""The command table loads every data type."""

UNWANTED = {
    "--help": NODE | HEAVY | {"redis"},
    "manual --search lock": NODE | HEAVY | {"redis"},
    "audit --help": NODE | HEAVY,
    "alerts": NODE | HEAVY,
    "cli GET a": NODE | HEAVY,
    "config get": NODE | HEAVY,
    "keyspace list": NODE | HEAVY,
    "logs": NODE | HEAVY,
    "member list": NODE | HEAVY,
    "shards": NODE | HEAVY,
    "status": NODE | HEAVY,
    "top --once": NODE | HEAVY,
    "trace GET a": NODE | HEAVY,
    "upgrade status": NODE | HEAVY,
    "user list": NODE | HEAVY,
    # These check ACL rules or list commands.
    "debug bundle": NODE,
    "doctor": NODE,
    "explain default": NODE,
}


@pytest.fixture(scope="module")
def url():
    with Cluster(1) as cluster:
        cluster.start()
        endpoint = cluster.wait_leader().endpoint
        yield f"redis://{endpoint.host}:{endpoint.redis_port}"


@pytest.mark.parametrize("command", UNWANTED)
def test_command_that_only_asks_a_node_does_not_load_one(command, url, tmp_path):
    done = subprocess.run(
        [sys.executable, "-v", "-m", "comity", *command.split()],
        env=os.environ | {"COMITY_URL": url},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    # With 1, the command reports a finding, such as a nearly full disk.
    assert done.returncode in (0, 1), done.stderr[-2000:]
    assert done.stdout
    loaded = set(re.findall(r"^import '([\w.]+)'", done.stderr, re.MULTILINE))
    assert "comity.cli.main" in loaded
    assert not loaded & UNWANTED[command]
