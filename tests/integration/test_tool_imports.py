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
COMMAND_TABLE = {"comity.store.command_table"}
"""It loads every data type."""

UNWANTED = {
    "--help": NODE | COMMAND_TABLE | {"redis"},
    "manual --search lock": NODE | COMMAND_TABLE | {"redis"},
    "audit --help": NODE | COMMAND_TABLE,
    "alerts": NODE | COMMAND_TABLE,
    "cli GET a": NODE | COMMAND_TABLE,
    "config get": NODE | COMMAND_TABLE,
    "keyspace list": NODE | COMMAND_TABLE,
    "logs": NODE | COMMAND_TABLE,
    "member list": NODE | COMMAND_TABLE,
    "shards": NODE | COMMAND_TABLE,
    "status": NODE | COMMAND_TABLE,
    "top --once": NODE | COMMAND_TABLE,
    "trace GET a": NODE | COMMAND_TABLE,
    "upgrade status": NODE | COMMAND_TABLE,
    "user list": NODE | COMMAND_TABLE,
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
