"""`examples/copy_data.py`, which `docs/reference/import.md` recommends for copying a cluster."""

import subprocess
import sys
from pathlib import Path

from tests.support.real_nodes import TIMEOUT_S, NodeProcess, running_cluster

SCRIPT = Path(__file__).parents[2] / "examples" / "copy_data.py"


def run(word: str, node: NodeProcess, given: bytes = b"") -> bytes:
    command = [sys.executable, str(SCRIPT), word, f"127.0.0.1:{node.port}"]
    return subprocess.run(command, input=given, stdout=subprocess.PIPE, timeout=TIMEOUT_S, check=True).stdout


def test_copy_preserves_keyspaces_keys_and_ttls(tmp_path: Path) -> None:
    kinds = ("raft", "paxos", "primary-backup", "chain", "quorum", "gossip")
    value = bytes(range(256))
    for folder in ("from", "to"):
        (tmp_path / folder).mkdir()
    with running_cluster(tmp_path / "from") as old, running_cluster(tmp_path / "to") as new:
        (source,), (target,) = old.all, new.all
        connection = source.connect()
        assert connection("SET", b"k\xff:\n", value) == b"OK"
        for kind in kinds:
            assert connection("KEYSPACE", "CREATE", f"of-{kind}", "REPLICATION", kind) == b"OK"
            assert connection("SET", f"of-{kind}:a", value, "PXAT", "4000000000000") == b"OK"
            assert connection("SET", f"of-{kind}:b", "5") == b"OK"
        for key in ("hash", "of-gossip:hash"):
            assert connection("HSET", key, b"\xff", "1", "lasting", "2") == 2
        assert connection("HPEXPIREAT", "hash", "4000000000000", "FIELDS", "1", b"\xff") == [1]
        assert connection("SELECT", "2") == connection("SET", "of-raft:a", "two") == b"OK"
        copy = run("save", source)
        assert run("load", target, copy + b"\n") == b"16 keys\n"
        assert target.call("HPEXPIRETIME", "hash", "FIELDS", "2", b"\xff", "lasting") == [4000000000000, -1]
        assert sorted(run("save", target).splitlines()) == sorted(copy.splitlines())
        for kind in kinds:
            assert target.call("GET", f"of-{kind}:a") == value
            assert target.call("PEXPIRETIME", f"of-{kind}:a") == 4000000000000
        connection.close()
