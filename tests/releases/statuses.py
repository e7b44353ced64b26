"""The replies of the last release to COMITY.STATUS and COMITY.CLUSTER, in several states of a cluster.

`python tests/releases/statuses.py COMMIT` records those of a new release, with that release's own code.
"""

import importlib
import json
import lzma
import subprocess
import sys
import tempfile
from pathlib import Path

SAMPLES = Path(__file__).with_suffix(".json.xz")
MODES = ("raft", "chain", "primary-backup", "paxos", "quorum", "gossip")


def load() -> dict[str, dict[str, str]]:
    """Return the replies by release, and by a label such as "moving COMITY.STATUS"."""
    return json.loads(lzma.decompress(SAMPLES.read_bytes()))


def replies_of(cluster) -> dict[str, str]:
    """Take an in-memory cluster through several states."""
    leader, replies = cluster.elect(), {}

    def record(state):
        for command in (
            "COMITY.CLUSTER",
            "COMITY.STATUS",
            "COMITY.CLUSTER",
        ):  # The first one polls the peers.
            if (reply := cluster.call(leader, (command,))).startswith(b"$"):
                replies[f"{state} {command}"] = reply.split(b"\r\n", 1)[1][:-2].decode()

    def create(name, mode, *words):
        cluster.call(leader, ("KEYSPACE", "CREATE", name, "REPLICATION", mode, *words), within_ms=2000)

    cluster.run(500)
    record("new")
    for mode in MODES:
        create(mode.replace("-", ""), mode)
    create("two", "raft", "REPLICAS", "1", "SHARDS", "2")
    create("eng", "engine", "OPTION", "url", "sim://x")
    cluster.run(1000)
    cluster.call(leader, ("SET", "raft:a", "1"))
    cluster.call(leader, ("NOPE",))
    record("modes")
    cluster.call(leader, ("KEYSPACE", "ALTER", "raft", "REPLICATION", "quorum"))
    record("moving")
    cluster.kill(leader % 3 + 1)
    cluster.run(1000)
    record("down")
    return replies


def record_release(commit: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", commit, "src", "tests"], capture_output=True, check=True)
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        sys.path[:0] = [f"{folder}/src", folder]
        samples = {commit: replies_of(importlib.import_module("tests.support.memory_cluster").Cluster())}
    SAMPLES.write_bytes(lzma.compress(json.dumps(samples).encode()))


if __name__ == "__main__":
    record_release(sys.argv[1])
