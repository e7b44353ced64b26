"""A command that only asks a node loads little, because imports are most of its time."""

import json
import os
import subprocess
import sys

import pytest

from comity.chaos.cluster import Cluster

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
"""The commands run in one interpreter, so those that may load the least come first."""

RUN_EACH = """
import contextlib, io, json, runpy, sys
for command in sys.argv[1:]:
    sys.argv[1:] = command.split()
    try:
        with contextlib.redirect_stdout(io.StringIO()) as output:
            runpy.run_module("comity", run_name="__main__")
    except SystemExit as ended:
        print(json.dumps([ended.code, output.getvalue(), list(sys.modules)]))
"""


@pytest.fixture(scope="module")
def url():
    with Cluster(1) as cluster:
        cluster.start()
        endpoint = cluster.wait_leader().endpoint
        yield f"redis://{endpoint.host}:{endpoint.redis_port}"


def test_command_that_only_asks_a_node_does_not_load_one(url, tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", RUN_EACH, *UNWANTED],
        env=os.environ | {"COMITY_URL": url},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    for command, line in zip(UNWANTED, done.stdout.splitlines(), strict=True):
        code, output, modules = json.loads(line)
        # With 1, the command reports a finding, such as a nearly full disk.
        assert code in (0, 1), (command, done.stderr)
        assert output, command
        assert "comity.cli.main" in modules
        assert not UNWANTED[command].intersection(modules), command
