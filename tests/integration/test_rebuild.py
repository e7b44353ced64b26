"""`comity rebuild`, `up --detach`, `down` and `doctor`, on real processes."""

import json
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from tests.support.cli_output import output_of, run_in_process
from tests.support.local_cluster import free_base
from tests.support.real_nodes import running_cluster
from tests.support.settling import is_settled
from tests.support.waiting import until

from comity.ops.deploy import membership
from comity.ops.deploy.cluster import Cluster as DeployedCluster
from comity.ops.local.data_dir import node_directories, supervisor_pid
from comity.ops.login import Login
from comity.server.disk.datadir import lock_holder

KINDS = {
    "orders": "REPLICATION raft SHARDS 2",
    "locks": "REPLICATION paxos",
    "chat": "REPLICATION chain",
    "pinned": "REPLICATION primary-backup REPLICAS 2 NODES 2,3",
    "stock": "REPLICATION quorum",
    "carts": "REPLICATION gossip",
}


@contextmanager
def detached(data: Path, *flags: str) -> Iterator[int]:
    base = free_base()
    try:
        output = output_of("up", "--detach", "--no-probe", "--data", data, "--base-port", base, *flags)
        assert output.startswith("ready redis=")
        assert ("COMITY_URL='rediss://admin:" in output) == ("--secure" in flags)
        yield base
    finally:
        output_of("down", "--data", data)
    assert not supervisor_pid(data)
    assert not any(lock_holder(str(each)) for each in node_directories(data).values())


def damage(directory: Path) -> tuple[str, bytes]:
    until("the end of the node", lambda: not lock_holder(str(directory)))
    segment = min(directory.glob("wal/*"))
    content = bytearray(segment.read_bytes())
    content[40] ^= 1
    segment.write_bytes(content)
    return segment.name, bytes(content)


def execute(port: int, *words: str) -> Any:
    client: Any = redis.Redis(port=port, protocol=2, decode_responses=True)
    with client:
        return client.execute_command(*words)


def voters(port: int, log: str = "default") -> Any:
    return json.loads(execute(port, "COMITY.STATUS"))["groups"][log]["members"]["voters"]


def serves_every_kind(port: int, *nodes: int) -> bool:
    """Return whether these nodes are in each keyspace's view, which a slow node leaves for a while."""
    views = (json.loads(execute(port, "KEYSPACE", "INFO", name))["view"] for name in KINDS)
    return all(set(nodes) <= set(view["nodes"]) for view in views)


@pytest.mark.slow
def test_rebuild_restores_every_replication_mode_on_damaged_node(tmp_path: Path) -> None:
    keys = [f"{name}:{number}" for name in (*KINDS, "fixed", "plain") for number in range(5)]
    with detached(tmp_path, "--no-restart", "--keyspaces", "fixed") as base:
        for name, words in KINDS.items():
            execute(base, "KEYSPACE", "CREATE", name, *words.split())
            until("the keyspace", lambda: is_settled(*(partial(execute, base + at) for at in range(3))))
        for key in keys:
            execute(base, "SET", key, key)
        until("nodes 2 and 3 have every keyspace", lambda: serves_every_kind(base, 2, 3))
        assert "node 3 is healthy" in output_of("rebuild", 3, "--data", tmp_path, code=1)
        output_of("kill", 3, "--data", tmp_path)
        segment, content = damage(tmp_path / "node-3")
        assert f"-> comity rebuild 3 --data {tmp_path}" in output_of("doctor", "--data", tmp_path, code=1)

        output = output_of("rebuild", 3, "--data", tmp_path, "--seconds", 40)

        assert "'carts' acknowledges writes on one replica" in output
        assert (tmp_path / "node-3/damaged-3/wal" / segment).read_bytes() == content
        until("node 1 knows the new voters", lambda: voters(base) == voters(base, "fixed") == [1, 2, 1003])
        until("node 1 knows the new views", lambda: serves_every_kind(base, 1003))
        # Now quorums need the replacement, which is the only replica of `pinned`.
        output_of("kill", 2, "--data", tmp_path)
        values = until(
            "every keyspace has failed over",
            lambda: [execute(base + 2, "GET", key) for key in keys],
            retry_on=(redis.exceptions.ClusterDownError, redis.TimeoutError),
        )
        assert values == keys


@pytest.mark.soak
def test_interrupted_rebuild_resumes_and_node_keeps_its_settings(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        first, _, third = nodes.all
        execute(first.port, "SET", "kept", "yes")
        third.stop()
        damage(third.data)
        assert "`comity rebuild`" in third.start().wait_exit()[1]
        assert "start it unless a supervisor" in output_of(
            "rebuild", 3, "--data", third.data, "--seconds", 0, code=1
        )
        assert "is not finished" in output_of("doctor", "--data", third.data, code=1)
        third.start()
        output_of("rebuild", 3, "--data", third.data, "--seconds", 30)
        until("node 1003 knows the new voters", lambda: voters(third.port) == [1, 2, 1003])

        third.kill()
        # Simulate a new disk: the node starts under an ID that is no longer a member.
        shutil.rmtree(third.data)
        until("the node starts", third.start().status)
        assert "stopped process" in output_of("rebuild", 3, "--data", third.data, "--seconds", 0, code=1)
        third.wait_exit()
        third.start()
        output_of("rebuild", 3, "--data", third.data, "--seconds", 30)
        first.stop()
        assert execute(third.port, "GET", "kept") == "yes"
        until("node 2003 knows the new voters", lambda: voters(third.port) == [1, 2, 2003])


@pytest.mark.soak
def test_rebuild_changes_nothing_when_node_is_indispensable(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        first, second, third = nodes.all
        nodes.change("KEYSPACE", "CREATE", "alone", "REPLICAS", "1", "NODES", "3")
        third.stop()
        before = sorted(third.data.rglob("*"))
        assert "keyspace 'alone" in output_of("rebuild", 3, "--data", third.data, "--force", code=1)
        assert "belongs to node 3" in output_of("rebuild", 2, "--data", third.data, code=2)
        second.stop()
        until("no leader", lambda: not (first.status() or {})["groups"]["default"]["leader"])
        assert "needs a majority" in output_of("rebuild", 3, "--data", third.data, "--force", code=1)
        assert sorted(third.data.rglob("*")) == before
        assert list((first.status() or {})["addresses"]) == ["1", "2", "3"]

        second.start().ready()
        # The drop cannot finish while node 3 is a member.
        execute(first.port, "KEYSPACE", "DROP", "alone", "DELETE")
        assert "start it unless a supervisor" in output_of(
            "rebuild", 3, "--data", third.data, "--seconds", 0, code=1
        )
        third.start()
        output_of("rebuild", 3, "--data", third.data, "--seconds", 30)
        until("the end of the keyspace", lambda: len(execute(third.port, "KEYSPACE", "LIST")) == 1)


@pytest.mark.soak
@pytest.mark.parametrize("flags", [(), ("--secure",)])
def test_cluster_restarts_after_every_node_is_rebuilt(tmp_path: Path, flags: tuple[str, ...]) -> None:
    with detached(tmp_path, *flags) as before:
        assert "is already running" in output_of("up", "--detach", "--data", tmp_path, code=1)
        assert not (tmp_path / "up.log").stat().st_mode & 0o077
    shutil.rmtree(tmp_path / "node-2")
    # Occupy the previous base port, so that each start uses different ports.
    with socket.create_server(("127.0.0.1", before)), detached(tmp_path, *flags) as base:
        for place in (2, 1, 3):
            output_of("rebuild", place, "--data", tmp_path, "--force", "--seconds", 30)
    with socket.create_server(("127.0.0.1", base)), detached(tmp_path, *flags):
        output = run_in_process("doctor", "--data", tmp_path).stdout
        # This machine's disk may be nearly full.
        assert [
            line for line in output.splitlines() if line.startswith("problem") and "free" not in line
        ] == []
        assert "all members are healthy: 1001, 1002, 1003" in output
        assert "damaged-1 holds" in output


def test_failed_detached_start_reports_reason_and_exit_code(tmp_path: Path) -> None:
    assert "nonsense" in output_of("up", "--detach", "--data", tmp_path, "--keyspace", "a=nonsense", code=2)
    assert "found no `comity up` cluster" in output_of("down", "--data", tmp_path, code=1)


@pytest.mark.soak
def test_leader_leaves_a_cluster_at_maxmemory_and_every_keyspace_keeps_its_keys(tmp_path):
    """The steps of `comity deploy remove` that change the cluster."""
    with detached(tmp_path, "--nodes", "4") as base:
        cluster = DeployedCluster(Login(), lambda: [f"127.0.0.1:{base + n}" for n in range(4)], print, 60)
        cluster.open_admin_ports = lambda: None  # There are no users.
        leader = cluster.state().leader.node
        others = sorted({1, 2, 3, 4} - {leader})
        port, deployment = base + others[0] - 1, SimpleNamespace(cluster=cluster, per_host=1)
        kinds = KINDS | {"pinned": f"REPLICATION raft NODES {leader},{others[0]},{others[1]}"}
        for name, words in kinds.items():
            execute(port, "KEYSPACE", "CREATE", name, *words.split())
        cluster.verify()
        for name in ("default", *kinds):
            execute(port, "SET", f"{name}:key", name)
        execute(port, "CONFIG", "SET", "maxmemory", "1")

        cluster.require_majority_without([leader])
        membership.promote(deployment, [], [leader])
        membership._move_replicas(deployment, [], [], set())
        cluster.verify()
        assert voters(port) == others
        assert [execute(port, "GET", f"{name}:key") for name in kinds] == list(kinds)
