"""Stock Redis Cluster clients on the cluster ports of real nodes, during slot migrations."""

import contextlib
import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.cluster import RedisCluster
from tests.support.real_nodes import NodeProcess, Nodes, RespConnection
from tests.support.waiting import until

from comity.chaos.ports import free_ports

pytestmark = pytest.mark.stable_leader

IOREDIS = """
import { Cluster } from "ioredis";
const cluster = new Cluster([{ host: "127.0.0.1", port: process.argv[2] }]);
let over = false;
process.stdin.on("end", () => (over = true)).resume();
let written = 0;
for (; !over || written < 300; written++) {
  const key = `key${written % 500}`;
  await cluster.set(key, written);
  const found = await cluster.get(key);
  if (!written) console.log("begun");
  if (found !== `${written}`) throw new Error(`${key} is ${found}, not ${written}`);
}
console.log(written);
cluster.disconnect();
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    directory: Path = tmp_path_factory.mktemp("nodes")
    found = Nodes(directory, 3, engine="memory")
    for node, port in zip(found.all, free_ports(3), strict=True):
        node.flags["cluster_port"] = port
        node.start()
    try:
        found.settle()
        until("every node knows all cluster ports", lambda: all(_owners(node) == 3 for node in found.all))
        with redis.Redis(port=found.all[0].port) as client:
            for start in range(0, 20_000, 1000):  # Enough keys that a migration takes measurable time.
                client.mset({f"kept{number}": number for number in range(start, start + 1000)})
        yield found
    finally:
        for node in found.all:
            node.kill()


def test_redis_py_cluster_client_keeps_working_during_slot_migration(nodes: Nodes) -> None:
    first = nodes.all[0]
    until("every node owns slots", lambda: all(_owners(node) == 3 for node in nodes.all))
    client: Any = RedisCluster(host="127.0.0.1", port=first.flags["cluster_port"])
    assert len(client.get_primaries()) == 3
    written: dict[str, int] = {}
    stop = threading.Event()

    def work() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            key = f"key{number % 500}"
            assert client.set(key, number)
            written[key] = number
            assert client.get(key) == b"%d" % number

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        try:
            until("some keys written", lambda: len(written) > 100 or working.done())
            _reshard(nodes, 4)
            before = len(written)
            until("more keys written", lambda: len(written) > min(before + 50, 400) or working.done())
        finally:
            stop.set()
        working.result()
    assert {key: int(client.get(key) or 0) for key in written} == written

    with client.pipeline() as pipeline:
        for number in range(30):
            pipeline.set(f"piped{number}", number)
        assert all(pipeline.execute())
    assert client.mget_nonatomic([f"piped{number}" for number in range(30)])[29] == b"29"
    assert client.register_script("return redis.call('GET', KEYS[1])")(keys=["piped7"]) == b"7"
    client.close()


def test_ioredis_keeps_working_during_slot_migration(nodes: Nodes, tmp_path: Path) -> None:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    (tmp_path / "client.mjs").write_text(IOREDIS)
    subprocess.run(["npm", "install", "--silent", "ioredis"], cwd=tmp_path, check=True, timeout=120)
    command = ["node", "client.mjs", str(nodes.all[0].flags["cluster_port"])]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == b"begun\n"
        with migrating_slots(nodes):
            pass
        out, _ = client.communicate(timeout=60)
    assert client.returncode == 0
    assert int(out) >= 300


def test_redis_benchmark_keeps_running_during_slot_migration(nodes: Nodes, tmp_path: Path) -> None:
    if shutil.which("redis-benchmark") is None:
        pytest.skip("redis-benchmark is not installed")
    # redis-benchmark knows only the nodes that owned slots when it started, and exits when another node gains
    # one. Two shards leave a node without slots, so it starts once, while the slots are divided evenly.
    first = nodes.all[0]
    assert nodes.change("KEYSPACE", "ALTER", "default", "SHARDS", "1") == b"OK"
    until("every node owns slots", lambda: all(_owners(node) == 3 for node in nodes.all))
    port = str(first.flags["cluster_port"])
    command = ["redis-benchmark", "--cluster", "-p", port, "-t", "set,get", "-r", "5000", "-c", "9", "-q"]
    log = tmp_path / "redis-benchmark.log"

    def finished_runs() -> int:
        output = log.read_text()
        assert benchmark.poll() is None, f"redis-benchmark exited with {benchmark.returncode}:\n{output}"
        assert "error" not in output.lower(), output
        return output.count("requests per second")

    with log.open("w") as file:
        benchmark = subprocess.Popen([*command, "-n", "500", "-l"], stdout=file, stderr=subprocess.STDOUT)
    try:
        until("a run before the moves", finished_runs)
        with migrating_slots(nodes):
            pass
        before = finished_runs()
        until("a SET run and a GET run after the moves", lambda: finished_runs() >= before + 3)
    finally:
        benchmark.kill()
        benchmark.wait()
    assert "slots configuration changed" in log.read_text(), "redis-benchmark was never redirected"


@contextlib.contextmanager
def migrating_slots(nodes: Nodes) -> Iterator[threading.Event]:
    """Reshard twice in the background. Yield an event that is set when both finish, and wait for them on
    exit.
    """
    moved = threading.Event()

    def move() -> None:
        try:
            for shards in (2, 5):
                _reshard(nodes, shards)
        finally:
            moved.set()

    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(move)
        yield moved
        moving.result()


def _reshard(nodes: Nodes, count: int) -> None:
    assert nodes.change("KEYSPACE", "ALTER", "default", "SHARDS", count) == b"OK"
    assert len(json.loads(nodes.all[0].call("KEYSPACE", "INFO", "default"))["shards"]) == count


def _owners(node: NodeProcess) -> int:
    """Return how many nodes own slots according to `node`."""
    connection = RespConnection(node.flags["cluster_port"])
    try:
        return len({row[2][1] for row in connection("CLUSTER", "SLOTS")})
    finally:
        connection.close()
