"""Nodes find damaged data and repair it from their peers, on real processes under load."""

import json
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import redis
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

import comity
from comity.ops import admin_http
from comity.store.engines import layout
from comity.store.engines.rocksdb import RocksEngine

KEYSPACES = {"orders": "raft", "chat": "chain", "users": "primary-backup"}
PREFIXES = ("plain", *KEYSPACES)
MARK = b"the right value"
SCRUB_TIMEOUT_S = 90
"""While a node has clients, its scrub pauses for up to two seconds after each slice."""


def fill(nodes: Nodes, keyspaces: dict[str, str] = KEYSPACES) -> dict[str, bytes]:
    """Write enough to compact the logs, and restart all nodes so that the data is in SST files."""
    stream, client = random.Random(1), redis.Redis(port=nodes.leader().port)
    for name, mode in keyspaces.items():
        nodes.change("KEYSPACE", "CREATE", name, "REPLICATION", mode)
    names = ("plain", *keyspaces)
    values = {f"{name}:{number}": stream.randbytes(100_000) for name in names for number in range(20)}
    values |= {f"{name}:marked": name.encode() + MARK for name in names}
    for key, value in values.items():
        client.set(key, value)
    client.close()
    for node in nodes.all:
        assert node.stop() == 0
        node.start()
        nodes.settle()
    return values


@contextmanager
def load(nodes: Nodes, values: dict[str, bytes]) -> Iterator[None]:
    """Write new keys through `comity.Client`, and add the acknowledged ones to `values`."""
    done, written = threading.Event(), {}

    def write() -> None:
        with comity.Client(nodes=[f"127.0.0.1:{node.port}" for node in nodes.all]) as client:
            for number in range(1 << 30):
                key = f"{PREFIXES[number % len(PREFIXES)]}:load{number}"
                with suppress(redis.RedisError):
                    client.set(key, key)
                    written[key] = key.encode()
                if done.wait(0.02):
                    return

    thread = threading.Thread(target=write)
    thread.start()
    try:
        until("the load has begun", lambda: len(written) > 20)
        yield
        count = len(written)
        until("the load continues", lambda: len(written) > count + 20)
    finally:
        done.set()
        thread.join()
    values |= written


def largest_table(node: NodeProcess) -> Path:
    return max((node.data / "state").glob("*.sst"), key=lambda path: path.stat().st_size)


def flip_byte(node: NodeProcess) -> None:
    table = largest_table(node)
    with table.open("r+b") as file:
        file.seek(table.stat().st_size // 2)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1]))


def delete_table(node: NodeProcess) -> None:
    largest_table(node).unlink()


def change_value(node: NodeProcess, prefix: str = "plain") -> None:
    """Change a value with valid checksums. RocksDB allows that only while the node is down."""
    assert node.stop() == 0
    engine, right = RocksEngine(str(node.data / "state")), prefix.encode() + MARK
    ((key, record),) = [pair for pair in engine.scan(*layout.ALL_GROUPS) if pair[1].endswith(right)]
    engine.write([(key, record.replace(b"right", b"wrong"))])
    engine.sync()
    engine.close()
    node.start().ready()


def make_leader(nodes: Nodes, node: NodeProcess) -> None:
    def leads() -> bool:
        if (leader := nodes.leader()) is not node:
            body = {"action": "transfer", "node": node.number}
            admin_http.post_json(f"127.0.0.1:{leader.admin}", "/members", body)
        return leader is node

    until(f"node {node.number} leads", leads)


def completed(node: NodeProcess) -> int:
    path = node.data / "repair.json"
    return json.loads(path.read_text())["completed"] if path.exists() else 0


def wait_until_repaired(node: NodeProcess) -> None:
    def is_ready() -> bool:
        assert node.process.running, node.output()[-3000:]
        return bool(completed(node) and (status := node.status()) and status["ready"])

    try:
        until("the repair", is_ready, SCRUB_TIMEOUT_S)
    except AssertionError as error:
        raise AssertionError(node.output()[-3000:]) from error


def assert_all_whole(nodes: Nodes, values: dict[str, bytes]) -> None:
    """Read every value from every node's own replica, and have a scrub compare the replicas."""
    for node in nodes.all:
        connection = node.connect()
        for key, value in values.items():
            until(f"{key} on node {node.number}", lambda k=key, v=value, c=connection: c("GET", k) == v, 10)
        connection.close()

    def agree() -> bool:
        status = json.loads(nodes.all[0].call("COMITY.SCRUB", "STATUS"))
        if not status["is_verifying"] and not any(shard["is_pending"] for shard in status["shards"]):
            if all(shard["verdict"] and shard["verdict"][3] == "agreed" for shard in status["shards"]):
                return not status["damage"]
            nodes.all[0].call("COMITY.SCRUB", "START")
        return False

    nodes.all[0].call("COMITY.SCRUB", "START")
    until("all replicas agree", agree, SCRUB_TIMEOUT_S)


@pytest.mark.parametrize(
    ("damage", "at_leader"),
    [
        pytest.param(flip_byte, True, marks=pytest.mark.slow),
        pytest.param(flip_byte, False, marks=pytest.mark.soak),
        pytest.param(delete_table, True, marks=pytest.mark.soak),
        pytest.param(delete_table, False, marks=pytest.mark.soak),
        pytest.param(change_value, True, marks=pytest.mark.soak),
        pytest.param(change_value, False, marks=pytest.mark.soak),
    ],
)
def test_scrub_finds_damage_and_node_repairs_it_under_load(
    tmp_path: Path, damage: Callable[[NodeProcess], None], at_leader: bool
) -> None:
    flags = {}
    if not at_leader and damage is not change_value:  # These cases also cover encryption at rest.
        key = tmp_path / "key"
        key.touch(0o600)
        key.write_text(random.Random(2).randbytes(32).hex())
        flags["encryption_key"] = f"file:{key}"
    with running_cluster(tmp_path, 3, **flags) as nodes:
        values, victim = fill(nodes), nodes.all[1]
        with load(nodes, values):
            damage(victim)
            make_leader(nodes, victim if at_leader else nodes.all[0])
            nodes.all[0].call("COMITY.SCRUB", "START")
            wait_until_repaired(victim)
        assert_all_whole(nodes, values)
        assert [completed(node) for node in nodes.all] == [0, 1, 0]
        assert any((victim.data / "damaged-state-1").glob("MANIFEST-*"))


@pytest.mark.soak
@pytest.mark.parametrize("prefix", KEYSPACES)
def test_differing_shard_is_restored_in_each_mode(tmp_path: Path, prefix: str) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        values, victim = fill(nodes), nodes.all[1]
        change_value(victim, prefix)
        with load(nodes, values):
            until("the repair begins", lambda: scrub_again(nodes.all[0], victim))
            wait_until_repaired(victim)
        assert_all_whole(nodes, values)
        assert victim.output().count("shard restored") == 1


def scrub_again(node: NodeProcess, victim: NodeProcess) -> bool:
    """Keep a scrub running, because a replica that is rejoining its view takes no part in a comparison."""
    if not any(shard["is_pending"] for shard in json.loads(node.call("COMITY.SCRUB", "STATUS"))["shards"]):
        node.call("COMITY.SCRUB", "START")
    return (victim.data / "repair.json").exists()


@pytest.mark.soak
def test_damage_found_by_a_read_is_repaired_and_readable_leaderless_data_is_kept(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        values, victim = fill(nodes, {}), nodes.all[1]
        nodes.change("KEYSPACE", "CREATE", "locks", "REPLICATION", "paxos")
        until("the keyspace", lambda: victim.call("SET", "locks:a", "1") in (b"OK", "OK"))
        flip_byte(victim)
        for key, value in values.items():
            with suppress(OSError, EOFError):
                assert victim.call("GET", key) == value or "repair needed" in victim.output()
        wait_until_repaired(victim)
        assert_all_whole(nodes, values | {"locks:a": b"1"})


@pytest.mark.soak
def test_node_that_cannot_start_waits_for_a_peer_and_survives_a_crash_meanwhile(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        values, victim = fill(nodes), nodes.all[1]
        for node in nodes.all:
            node.stop()
        delete_table(victim)
        tables = sorted((victim.data / "state").glob("*.sst"))
        victim.start()
        until("the node waits", lambda: "no healthy peer has default" in victim.output())
        victim.kill()
        assert sorted((victim.data / "state").glob("*.sst")) == tables
        for node in nodes.all:
            node.start()
        wait_until_repaired(victim)
        assert_all_whole(nodes, values)
