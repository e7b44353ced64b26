"""Stock Redis clients against three real nodes. The leader and a follower must reply alike."""

import asyncio
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
import redis.asyncio
from tests.support.cli_output import run_in_process
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

from comity.chaos.ports import free_ports

pytestmark = pytest.mark.stable_leader

OK = {b"OK", "OK"}


@pytest.fixture(scope="module")
def shared_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with running_cluster(tmp_path_factory.mktemp("clients"), 3) as cluster:
        yield cluster


@pytest.fixture
def nodes(shared_nodes: Nodes) -> Iterator[Nodes]:
    """Three settled nodes that a test may stop."""
    yield shared_nodes
    for node in shared_nodes.all:
        if not node.process.should_run:
            node.start()


@pytest.fixture(params=["leader", "follower"])
def node(request: pytest.FixtureRequest, nodes: Nodes) -> NodeProcess:
    chosen: Callable[[], NodeProcess] = getattr(nodes, request.param)
    return chosen()


@pytest.fixture
def other(nodes: Nodes, node: NodeProcess) -> NodeProcess:
    """Return a node other than the one under test."""
    return next(each for each in nodes.all if each is not node)


def run(*words: str) -> str:
    if shutil.which(words[0]) is None:
        pytest.skip(f"{words[0]} is not installed")
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_redis_cli(node: NodeProcess) -> None:
    def cli(*words: str) -> str:
        return run("redis-cli", "-p", str(node.port), *words).strip()

    assert cli("SET", "cli", "1") == "OK"
    assert cli("INCR", "cli") == "2"
    assert cli("GET", "cli") == "2"
    assert cli("-3", "GET", "cli") == "2"
    assert "wrong number of arguments" in cli("GET")
    assert "comity_role:" in cli("INFO", "replication")
    assert cli("--scan", "--pattern", "cli*") == "cli"


def test_redis_benchmark(node: NodeProcess) -> None:
    output = run(
        *("redis-benchmark", "-p", str(node.port), "-t", "set,get,incr,mset", "-n", "2000"),
        *("-c", "20", "-P", "4", "-r", "100", "-q"),
    )
    for name in ("SET", "GET", "INCR", "MSET (10 keys)"):
        assert re.search(rf"{re.escape(name)}: \d+", output), output
    assert "Error" not in output


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(node: NodeProcess, other: NodeProcess, protocol: int) -> None:
    with redis.Redis(port=node.port, protocol=protocol) as client:
        assert client.ping()
        assert client.set("py", "1", ex=100)
        assert client.incrby("py", 4) == 5
        assert 90 < client.ttl("py") <= 100
        assert client.mset({"m1": b"\x00", "m2": "2"})
        assert client.mget("m1", "none", "m2") == [b"\x00", None, b"2"]
        assert client.delete("m1", "m2", "none") == 2
        assert client.set("py", "2", nx=True) is None
        client.set("text", "x")
        with pytest.raises(redis.ResponseError, match="not an integer"):
            client.incr("text")
        assert client.info("server")["redis_version"] == "7.4.0"
        assert client.config_get("maxclients")["maxclients"] == "10000"
        assert client.client_setname("tester")
        assert client.client_getname() in {"tester", b"tester"}
        with redis.Redis(port=other.port) as elsewhere:
            assert elsewhere.get("py") == b"5"


def test_redis_py_asyncio(node: NodeProcess) -> None:
    async def work() -> list[int]:
        async with redis.asyncio.Redis(port=node.port) as client:
            await client.delete("async")
            answers = await asyncio.gather(*(client.incr("async") for _ in range(50)))
            async with client.pipeline(transaction=True) as pipeline:
                pipeline.incr("async")
                pipeline.get("async")
                assert await pipeline.execute() == [51, b"51"]
            return sorted(answers)

    assert asyncio.run(work()) == list(range(1, 51))


def test_pipeline_replies_arrive_in_order(node: NodeProcess) -> None:
    with redis.Redis(port=node.port) as client:
        for transaction in (False, True):
            client.delete("pipe")
            pipeline = client.pipeline(transaction=transaction)
            for number in range(500):
                pipeline.incr("pipe")
                pipeline.get("pipe")
                pipeline.set(f"pipe{number % 7}", number)
            answers = pipeline.execute()
            for number in range(500):
                assert answers[3 * number] == number + 1
                assert answers[3 * number + 1] == b"%d" % (number + 1)
                assert answers[3 * number + 2] is True


def test_watched_key_changed_through_another_node_aborts_transaction(
    node: NodeProcess, other: NodeProcess
) -> None:
    with redis.Redis(port=node.port) as client, redis.Redis(port=other.port) as elsewhere:
        client.set("watched", 1)
        with client.pipeline() as pipeline:
            pipeline.watch("watched")
            assert pipeline.get("watched") == b"1"
            elsewhere.set("watched", 2)
            pipeline.multi()
            pipeline.set("watched", 3)
            with pytest.raises(redis.WatchError):
                pipeline.execute()
            assert client.get("watched") == b"2"
            pipeline.watch("watched")
            pipeline.multi()
            pipeline.set("watched", 4)
            assert pipeline.execute() == [True]
        assert elsewhere.get("watched") == b"4"


def test_concurrent_increments_through_all_nodes_add_up(nodes: Nodes) -> None:
    with redis.Redis(port=nodes.all[0].port) as first:
        first.delete("sum")

    def count(port: int) -> None:
        with redis.Redis(port=port) as client:
            for _ in range(40):
                client.incr("sum")

    threads = [threading.Thread(target=count, args=(each.port,)) for each in nodes.all for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert nodes.all[2].call("GET", "sum") == b"240"


def test_resp3_replies_use_resp3_types(node: NodeProcess) -> None:
    connection = node.connect()
    hello = connection("HELLO", "3", "SETNAME", "three")
    assert hello[b"proto"] == 3 if b"proto" in hello else hello["proto"] == 3
    assert connection("GET", "none") is None
    assert isinstance(connection("CONFIG", "GET", "maxclients"), dict)
    assert isinstance(connection("HELLO", "2"), list)


@pytest.mark.parametrize("level", ["linearizable", "sequential", "session", "eventual"])
def test_connection_reads_its_own_writes_at_every_consistency_level(node: NodeProcess, level: str) -> None:
    connection = node.connect()
    assert connection("COMITY.CONSISTENCY", level) in OK
    assert connection("COMITY.CONSISTENCY") == level.encode()
    for number in range(30):
        assert connection("SET", f"level-{level}", str(number)) in OK
        assert connection("GET", f"level-{level}") == b"%d" % number


def test_linearizable_read_sees_write_acknowledged_by_another_node(
    node: NodeProcess, other: NodeProcess
) -> None:
    here, there = node.connect(), other.connect()
    for number in range(50):
        assert there("SET", "seen", str(number)) in OK
        assert here("GET", "seen") == b"%d" % number


def test_client_once_deduplicates_across_nodes(
    node: NodeProcess, other: NodeProcess, request: pytest.FixtureRequest
) -> None:
    client = f"once-{request.node.callspec.id}"  # After an election, both cases may get the same node.
    node.call("DEL", client)
    assert node.call("CLIENT", "ONCE", client, "1", "INCRBY", client, "7") == 7
    assert other.call("CLIENT", "ONCE", client, "1", "INCRBY", client, "7") == 7
    assert other.call("CLIENT", "ONCE", client, "2", "INCRBY", client, "1") == 8
    assert node.call("CLIENT", "ONCE", client, "2", "INCRBY", client, "1") == 8
    assert node.call("GET", client) == b"8"


def test_inline_commands_are_parsed(node: NodeProcess) -> None:
    connection = node.connect()
    assert connection.raw(b'\r\nSET inline "a b\\x41"\r\n') in OK
    assert connection.raw(b"get inline\r\n") == b"a bA"


def test_scan_returns_every_matching_key(node: NodeProcess) -> None:
    with redis.Redis(port=node.port) as client:
        wanted = {b"scan:%d" % number for number in range(500)}
        client.mset(dict.fromkeys(wanted, b"x"))
        assert set(client.scan_iter(match="scan:*", count=50)) == wanted
        client.delete(*wanted)


def test_key_expires_on_every_node(nodes: Nodes, node: NodeProcess) -> None:
    assert node.call("SET", "brief", "1", "PX", "150") in OK
    assert node.call("PTTL", "brief") <= 150
    for each in nodes.all:
        until("expired", lambda each=each: each.call("GET", "brief") is None)  # type: ignore[misc]
        assert each.call("EXISTS", "brief") == 0


@pytest.mark.parametrize("level", ["linearizable", "eventual"])
@pytest.mark.soak_combinations("follower-linearizable")
def test_node_memory_is_bounded_when_client_does_not_read(node: NodeProcess, level: str) -> None:

    def resident() -> int:
        text = Path(f"/proc/{node.process.pid}/status").read_text()
        return int(text.partition("VmRSS:")[2].split()[0]) << 10

    assert node.call("SET", "large", b"x" * (1 << 20)) in OK
    before = resident()
    connection = node.connect()
    connection("COMITY.CONSISTENCY", level)
    for _ in range(400):
        connection.send("GET", "large")
    for _ in range(20):
        # These round trips give the node time to buffer too many replies.
        assert node.call("GET", "none") is None
        grown = resident() - before
        assert grown < 120 << 20, f"{grown >> 20} MiB more"
    # The client still gets every reply once it reads.
    for _ in range(400):
        assert len(connection.reply()) == 1 << 20
    assert connection("PING") in {b"PONG", "PONG"}
    connection.close()
    node.call("DEL", "large")


# -- membership changes


def member(nodes: Nodes, *words: str) -> str:
    url = "redis://" + ",".join(f"127.0.0.1:{each.port}" for each in nodes.all)
    done = run_in_process("member", *words, "--url", url)
    return done.stdout if done.returncode == 0 else f"failed {done.returncode}: {done.stderr}"


def has_original_voters(nodes: Nodes) -> bool:
    statuses = [each.status() for each in nodes.all]
    return all(each and each["groups"]["default"]["members"]["voters"] == [1, 2, 3] for each in statuses)


def test_a_fourth_node_joins_is_promoted_leads_and_is_removed(nodes: Nodes, tmp_path: Path) -> None:
    assert nodes.all[0].call("SET", "before", "1") in OK
    redis_port, peer_port, admin_port = free_ports(3)
    fourth = NodeProcess(
        tmp_path, 4, (redis_port, peer_port, admin_port), members=nodes.members, joining=True
    )
    try:
        fourth.start()
        words = ("add", "4", f"127.0.0.1:{peer_port}", f"127.0.0.1:{redis_port}")
        assert member(nodes, *words) == "node 4 was added as a learner\n"
        fourth.ready()
        nodes.all.append(fourth)
        # Adding an existing node ID must not overwrite that node's address.
        assert "node 1 is already a member" in member(nodes, "add", "1", *words[2:])
        assert (
            member(nodes, "update", *words[1:3], f"localhost:{redis_port}")
            == "the addresses of node 4 were updated\n"
        )
        until("promoted", lambda: member(nodes, "promote", "4") == "node 4 was promoted to a voter\n")
        assert member(nodes, "transfer", "4") == "leadership was transferred to node 4\n"
        assert nodes.leader() is fourth
        assert fourth.call("GET", "before") == b"1"
        assert fourth.call("SET", "after", "2") in OK
        assert "failed 2" in member(nodes, "remove", "0")
        assert member(nodes, "transfer", "1") == "leadership was transferred to node 1\n"
        assert member(nodes, "remove", "4") == "node 4 was removed\n"
        assert nodes.all[1].call("MGET", "before", "after") == [b"1", b"2"]
        until("the removed node says so", lambda: str(fourth.call("GET", "a")).startswith("CLUSTERDOWN"))
    finally:
        fourth.kill()
        del nodes.all[3:]
        # With a dead fourth voter, a later test that stops a node would lose the quorum.
        until(
            "node 4 is no longer a voter",
            lambda: has_original_voters(nodes) or member(nodes, "remove", "4") == "node 4 was removed\n",
        )


def test_graceful_leader_stop_causes_no_error_on_other_nodes(nodes: Nodes) -> None:
    leader = nodes.leader()
    other = next(each for each in nodes.all if each is not leader)
    stop = threading.Event()
    answers: list[Any] = []

    def work() -> None:
        connection = other.connect()
        while not stop.is_set():
            answers.append(connection("INCR", "n"))

    worker = threading.Thread(target=work)
    worker.start()
    try:
        until("some answers", lambda: len(answers) > 20)
        assert leader.stop() == 0
        after = len(answers)
        until("answers after the stop", lambda: len(answers) > after + 20)
    finally:
        stop.set()
        worker.join()
    assert answers == list(range(1, len(answers) + 1))
    assert nodes.leader() is not leader
