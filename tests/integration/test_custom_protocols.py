"""Protocols loaded from user files, on real nodes. A node that lacks the files loses no data."""

import json
import shutil
from pathlib import Path

import pytest
import redis
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

from comity.cli.main import main

EXAMPLES = Path(__file__).parents[2] / "examples" / "protocols"
NAMES = ("abd", "viewstamped")


@pytest.fixture(autouse=True)
def _settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sources = [str(shutil.copy(EXAMPLES / f"{name}.py", tmp_path)) for name in NAMES]
    monkeypatch.setenv("COMITY_PROTOCOL", ",".join(sources))
    monkeypatch.setenv("COMITY_KEYSPACE", "abd=abd,viewstamped=viewstamped")
    monkeypatch.setenv("COMITY_BOUNDS_SEGMENT_BYTES", "64kb")


def write(nodes: Nodes, value: str) -> None:
    """Write to both keyspaces at node 1. A node is ready before it has created them."""
    nodes.settle()
    node = nodes.all[0]
    assert {name.encode() for name in NAMES} <= {row[0] for row in node.call("KEYSPACE", "LIST")}
    until("written", lambda: all(node.call("SET", f"{name}:key", value) == b"OK" for name in NAMES))


def values(node: NodeProcess) -> set[object]:
    with redis.Redis(port=node.port) as client:
        return {client.get(f"{name}:key") for name in NAMES}


@pytest.mark.slow
def test_custom_protocols_stay_available_when_primary_restarts_without_them(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        write(nodes, "one")
        assert [values(node) for node in nodes.all] == [{b"one"}] * 3
        leader = until(
            "a primary",
            lambda: json.loads(nodes.all[0].call("KEYSPACE", "INFO", "viewstamped"))["here"]["leader"],
        )
        primary, other = nodes.all[leader - 1], nodes.all[leader % 3]
        primary.kill()
        primary.environment = {"COMITY_PROTOCOL": "", "COMITY_KEYSPACE": ""}
        primary.start().ready()
        assert "lacks the protocol abd" in primary.call("GET", "abd:key")
        assert values(other) == {b"one"}
        with redis.Redis(port=other.port) as client:
            assert client.set("abd:key", "two")
            assert client.pipeline().incr("viewstamped:n").incr("viewstamped:n").execute() == [1, 2]
            with pytest.raises(redis.ResponseError, match="is not supported"):
                client.incr("abd:n")
            with pytest.raises(redis.ResponseError):
                client.config_set("protocol", "./other.py")


@pytest.mark.slow
def test_node_with_broken_protocol_files_serves_other_keyspaces_and_keeps_data(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as nodes:
        (node,) = nodes.all
        write(nodes, "kept")
        assert nodes.change("KEYSPACE", "CREATE", "spare", "REPLICATION", "abd") == b"OK"
        node.stop()
        for name in NAMES:
            (tmp_path / f"{name}.py").write_text("def (")
        node.start().ready()
        assert "SyntaxError in line 1 of abd.py" in node.output()
        assert "lacks the protocol viewstamped" in node.call("SET", "viewstamped:key", "lost")
        assert len(until("status", node.status)["lacking"]) == 3
        for words in ("ALTER abd REPLICATION raft", "LEAD abd 1", "DROP abd KEEP", "EXPLAIN abd"):
            assert "unknown replication mode 'abd'" in node.call("KEYSPACE", *words.split())
        assert node.call("KEYSPACE", "DROP", "spare", "DELETE") == b"OK"
        for _ in range(20):
            assert node.call("SET", "other", "x" * 30_000) == b"OK"
        node.stop()
        shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)
        assert values(node.start().ready()) == {b"kept"}


@pytest.mark.soak
def test_recover_requires_custom_protocol_files(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 2) as nodes:
        node = nodes.all[0]
        write(nodes, "kept")
        for each in nodes.all:
            each.kill()
        for code, options in ((2, []), (0, [f"--protocol={EXAMPLES / name}.py" for name in NAMES])):
            with pytest.raises(SystemExit) as ended:
                main(["recover", "--yes", "--data", str(node.data), *options])
            assert ended.value.code == code
        assert values(node.start().ready()) == {b"kept"}
