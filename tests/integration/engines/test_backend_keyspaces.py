"""Keyspaces in a real etcd and a real PostgreSQL."""

import json
import random
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis
from tests.support.cli_output import output_of
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, Node
from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL
from comity.checkers import Recorder, Status, check_history

pytestmark = [pytest.mark.slow, pytest.mark.stable_leader]
Connection: Any = redis.Connection
ROW_HEADER_BYTES = 17
"""What a string's row holds besides the string. It counts toward etcd's limit of 1 MiB for a value."""

SCRIPTS = {
    "strings": """GET @ > None; SET @ 5 > OK; SET @ 6 NX > None; SETNX @ 7 > 0; INCR @ > 6; INCRBY @ 4 > 10;
        DECR @ > 9; DECRBY @ 2 > 7; INCRBYFLOAT @ 0.5 > 7.5; APPEND @ x > 4; STRLEN @ > 4; SETRANGE @ 1 - > 4;
        GETRANGE @ 0 2 > 7-5; GETSET @ b > 7-5x; INCR @ > error; TYPE @ > string; GETDEL @ > b;
        EXISTS @ > 0""",
    "hashes": """HSET @ a 1 b 2 > 2; HSETNX @ a 9 > 0; HGET @ a > 1; HMGET @ b c > 2 None; HINCRBY @
        a 9 > 10; HEXISTS @ b > 1; HLEN @ > 2; HSTRLEN @ a > 2; HDEL @ b c > 1; HKEYS @ > a; HVALS @ > 10;
        HGETALL @ > a 10; GET @ > error; DEL @ > 1; HLEN @ > 0""",
    "sets": """SADD @ a b c > 3; SADD @ a > 0; SCARD @ > 3; SISMEMBER @ b > 1; SMISMEMBER @ a z > 1 0;
        SREM @ b c > 2; SMEMBERS @ > a; SRANDMEMBER @ > a; SSCAN @ 0 > 0 a; SPOP @ > a; EXISTS @ > 0""",
    "lists": """RPUSH @ b c d > 3; LPUSH @ a > 4; LLEN @ > 4; LINDEX @ 1 > b; LSET @ 1 B > OK;
        LINSERT @ BEFORE c x > 5; LPOS @ c > 3; LREM @ 0 x > 1; LRANGE @ 0 -1 > a B c d; LTRIM @ 0 2 > OK;
        LPOP @ > a; RPOP @ > c; BLPOP @ 1 > @ B; EXISTS @ > 0""",
    "sorted sets": """ZADD @ 1 a 2 b 3 c 4 d > 4; ZSCORE @ b > 2; ZINCRBY @ 4 a > 5; ZCARD @ > 4;
        ZCOUNT @ 2 4 > 3; ZRANK @ a > 3; ZREVRANK @ a > 0; ZRANGE @ 0 -1 > b c d a; ZRANGEBYSCORE @ 3 4 > c d;
        ZREM @ c > 1; ZPOPMIN @ > b 2; ZPOPMAX @ > a 5; ZREMRANGEBYSCORE @ 0 9 > 1; EXISTS @ > 0""",
    "expiry": """SETEX @ 100 v > OK; EXPIRE @ 50 GT > 0; PEXPIRE @ 500000 GT > 1; PERSIST @ > 1; TTL @ > -1;
        EXPIREAT @ 9000000000 > 1; EXPIRETIME @ > 9000000000; GETEX @ PXAT 9000000000001 > v;
        PEXPIRETIME @ > 9000000000001; PEXPIREAT @ 1 > 1; PTTL @ > -2; GET @ > None""",
}
"""Scripts of "command > expected reply" steps, in which @ stands for the key."""


def execute(node: Node, *commands: str) -> list[str]:
    """Pipeline the commands and return each reply as a string."""

    def words(reply: Any) -> str:
        return " ".join(map(words, reply)) if isinstance(reply, list) else str(reply)

    endpoint = node.endpoint
    line = Connection(
        endpoint.host, endpoint.redis_port, protocol=2, decode_responses=True, socket_timeout=60
    )
    line.send_packed_command(line.pack_commands([command.split() for command in commands]))
    replies = []
    for _ in commands:
        try:
            replies.append(words(line.read_response()))
        except redis.ResponseError as error:
            replies.append(f"error: {error}")
    line.disconnect()
    return replies


def info(node: Node, name: str) -> dict[str, Any]:
    (reply,) = execute(node, f"KEYSPACE INFO {name}")
    return {"state": reply} if reply.startswith("error") else json.loads(reply)


def wait_for_keyspace(cluster: Cluster, name: str) -> None:
    cluster.settle(120)
    assert [info(node, name).get("name") for node in cluster.nodes] == [name] * len(cluster.nodes)


@pytest.fixture(scope="module", params=["etcd", "postgresql"])
def name(request: pytest.FixtureRequest, cluster: Cluster, urls: dict[str, str]) -> str:
    execute(cluster.node(1), f"KEYSPACE CREATE {request.param} REPLICATION engine URL {urls[request.param]}")
    wait_for_keyspace(cluster, request.param)
    return str(request.param)


@pytest.mark.parametrize("kind", SCRIPTS)
def test_commands_reply_the_same_across_nodes_and_in_a_pipeline(
    cluster: Cluster, name: str, kind: str
) -> None:
    script = SCRIPTS[kind].replace("@", f"{name}:{kind[:3]}")
    commands, wanted = zip(*(step.strip().split(" > ") for step in script.split(";")), strict=True)
    apart = [execute(cluster.nodes[at % 3], command)[0] for at, command in enumerate(commands)]
    for replies in (apart, execute(cluster.node(1), *commands)):
        assert tuple("error" if reply.startswith("error") else reply for reply in replies) == wanted


def test_keys_are_listed_and_expire(cluster: Cluster, name: str) -> None:
    node, keys = cluster.node(2), {f"{name}:listed:{number}" for number in range(300)}
    execute(node, *(f"SADD {key} 1" for key in keys), f"SET {name}:listed:brief 1 PX 50")
    until("a key to expire", lambda: set(execute(node, f"KEYS {name}:listed:*")[0].split()) == keys, 10)
    assert {key.decode() for key in node.client().scan_iter(f"*{name}:listed*", 40, "set")} == keys
    assert execute(node, f"GET {name}:listed:brief") == ["None"]


def test_transactions_scripts_and_commands_on_several_keys_work(cluster: Cluster, name: str) -> None:
    a, b, c = (f"{name}:several:{letter}" for letter in "abc")
    assert execute(cluster.node(1), f"MSET {a} 1 {b} 2", f"RENAME {b} {c}") == ["OK", "OK"]
    with cluster.node(2).client(60) as client, client.pipeline() as pipe:
        pipe.watch(a)
        assert execute(cluster.node(3), "MULTI", f"INCR {a}", f"INCR {c}", "EXEC")[-1] == "2 3"
        pipe.multi()
        with pytest.raises(redis.WatchError):
            pipe.delete(c).execute()
        assert client.eval("return redis.call('INCRBY', ARGV[1], redis.call('GET', KEYS[1]))", 1, a, b) == 2
    assert execute(cluster.node(1), f"MGET {a} {b} {c}") == ["2 2 3"]


def test_only_etcd_refuses_a_command_on_200_keys_and_names_its_limit(cluster: Cluster, name: str) -> None:
    pairs = " ".join(f"{name}:wide:{number} 1" for number in range(200))
    reply, stored = execute(cluster.node(1), f"MSET {pairs}", f"KEYS {name}:wide:*")
    if name == "etcd":
        assert "more than the 126 rows" in reply
        assert stored == ""
    else:
        assert (reply, len(stored.split())) == ("OK", 200)


def test_value_of_a_mebibyte_is_stored_and_an_oversized_one_is_rejected(cluster: Cluster, name: str) -> None:
    key, value = f"{name}:large", random.Random(1).randbytes((1 << 20) - ROW_HEADER_BYTES - 1)
    with cluster.node(1).client(60) as writer, cluster.node(2).client(60) as reader:
        assert writer.set(key, value)
        assert writer.append(key, b"x") == len(value) + 1
        with pytest.raises(redis.ResponseError, match="is too large: the limits are"):
            writer.setrange(key, 9_000_000, "x")
        assert reader.get(key) == value + b"x"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "the external backend needs a URL"),
        ("URL tikv://host", "no driver for tikv://; available drivers: etcd, postgresql"),
        ("URL etcd://127.0.0.1:{port}", "nothing was done"),
        ("URL postgresql://127.0.0.1:{port}/x", "nothing was done"),
        ("URL postgresql://me:secret@host/x", "contains a password"),
        ("URL postgresql://me%40there:secret@host/x", "contains a password"),
        ("URL postgresql://host/x?sslkeylogfile=/tmp/any", "sslkeylogfile"),
    ],
)
def test_create_with_unusable_backend_url_is_rejected(cluster: Cluster, words: str, expected: str) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        create = f"KEYSPACE CREATE never REPLICATION engine {words.format(port=refusing.getsockname()[1])}"
        rejection, listed = execute(cluster.node(1), create, "KEYSPACE LIST")
    assert expected in rejection
    assert "never" not in listed


def test_client_side_cache_is_invalidated_by_write_on_another_node(cluster: Cluster, name: str) -> None:
    endpoint, key, invalidations = cluster.node(1).endpoint, f"{name}:cached", list[Any]()
    line = Connection(endpoint.host, endpoint.redis_port, protocol=3)
    line.connect()
    line._parser.set_invalidation_push_handler(invalidations.append)

    def invalidated_after(*commands: str) -> bool:
        invalidations.clear()
        for batch in (commands, ["PING"]):
            line.send_packed_command(line.pack_commands([command.split() for command in batch]))
            for _ in batch:
                line.read_response()
        return bool(invalidations)

    # Sent together, so that the read precedes the watch that tracking starts.
    assert invalidated_after("CLIENT TRACKING ON", f"GET {key}")
    if name == "etcd":
        until("the watch to begin", lambda: not invalidated_after(f"GET {key}"), 10)
        execute(cluster.node(2), f"SET {key} new")
        until("the news", lambda: invalidated_after("PING"), 10)
        assert invalidations == [[b"invalidate", [key.encode()]]]
        execute(cluster.node(2), f"EXPIRE {key} 1000")
        # The backend sends no event on expiry, so a key with a TTL is invalidated at once.
        for _ in range(3):
            if not invalidated_after(f"GET {key}"):
                until("what can expire to be void", lambda: invalidated_after("PING"), 10)
    line.disconnect()


@pytest.mark.soak
def test_full_etcd_rejects_writes_but_allows_migration_away(cluster: Cluster) -> None:
    with Etcd(1) as etcd:
        (member,), node = etcd.nodes, cluster.node(1)
        member.kill()
        member.command += ["--quota-backend-bytes", "3000000"]
        member.start()
        etcd.wait_ready()
        execute(node, f"KEYSPACE CREATE full REPLICATION engine URL {etcd.url}", "SETRANGE full:a 900000 x")
        wait_for_keyspace(cluster, "full")
        until("the quota", lambda: "error" in execute(node, "APPEND full:a x")[0], 20)
        execute(node, "KEYSPACE ALTER full REPLICATION raft")
        wait_for_keyspace(cluster, "full")
    assert int(execute(node, "STRLEN full:a")[0]) > 900_000


def test_explain_reports_loss_with_asynchronous_standby(urls: dict[str, str]) -> None:
    with PostgreSQL(2, replication="asynchronous") as target:
        words = ["explain", "--replication", "engine", "--option", f"url={target.url}", "--json"]
        loss = json.loads(output_of(*words))["loss"]
    assert loss["possible"]
    assert "when an asynchronous standby is promoted" in loss["text"]


def test_explain_reports_backend_version(cluster: Cluster, name: str) -> None:
    text, data = execute(cluster.node(3), f"KEYSPACE EXPLAIN {name}", f"KEYSPACE EXPLAIN {name} JSON")
    version = json.loads(data)["engine"]["version"]
    assert version.lower().startswith(name)
    assert version in text


def load(node: Node, number: int, recorder: Recorder, ended: threading.Event) -> Counter[str]:
    rng, client, outcomes = random.Random(number), node.client(60), Counter[str]()
    while not ended.wait(0.02):
        word, kind = rng.choice([("GET", "s"), ("SET", "s"), ("GET", "n"), ("INCR", "n")])
        key, value = (
            f"carts:{kind}{rng.randrange(8)}",
            f"{number}.{outcomes.total()}" if word == "SET" else None,
        )
        process = recorder.process_of(number)
        recorder.invoke(process, word, key, value, time_ns=time.monotonic_ns())
        try:
            reply = client.execute_command(word, key, *filter(None, [value]))  # type: ignore[no-untyped-call]
        except redis.RedisError as error:
            outcomes[str(error)] += 1
            (recorder.fail if "nothing was done" in str(error) else recorder.info)(
                process, time_ns=time.monotonic_ns()
            )
        else:
            outcomes["ok"] += 1
            reply = "OK" if value else reply.decode() if isinstance(reply, bytes) else reply
            recorder.ok(process, reply, time_ns=time.monotonic_ns())
    return outcomes


@pytest.mark.parametrize(("keys", "clients"), [(300, 6), pytest.param(20_000, 24, marks=pytest.mark.soak)])
def test_migration_through_both_backends_with_paused_nodes_stays_linearizable(
    cluster: Cluster, urls: dict[str, str], keys: int, clients: int
) -> None:
    first, recorder, ended = cluster.node(1), Recorder(), threading.Event()
    execute(first, "KEYSPACE CREATE carts")
    wait_for_keyspace(cluster, "carts")
    kinds = ["SET @ # EXAT 9000000000", "HSET @ f #", "SADD @ #", "RPUSH @ # x", "ZADD @ # m", "XADD @ 1 f #"]
    fill = [kinds[at % 6].replace("@", f"carts:{at}").replace("#", str(at)) for at in range(keys)]
    fill += [f"SETRANGE carts:large{at} 900000 x" for at in range(3)]
    fill.append("SADD carts:wide " + " ".join(map(str, range(10_000))))
    execute(first, *fill)

    def kept() -> list[Any]:
        with first.client(60).pipeline(transaction=False) as pipe:
            for command in fill:
                pipe.dump(command.split()[1])
                pipe.pexpiretime(command.split()[1])
            return pipe.execute()

    before = kept()
    assert None not in before
    with ThreadPoolExecutor(clients) as pool:
        loads = [pool.submit(load, cluster.nodes[at % 3], at, recorder, ended) for at in range(clients)]
        try:
            for at, url in enumerate([urls["postgresql"], urls["etcd"], ""]):
                switch(cluster.nodes[at], cluster.nodes[at - 1], url)
                wait_for_keyspace(cluster, "carts")
        finally:
            ended.set()
            cluster.restore_paused()
    outcomes = sum((each.result() for each in loads), Counter[str]())
    print(dict(outcomes))
    assert outcomes["ok"] > 0.9 * outcomes.total()
    assert check_history(recorder.history()).status is Status.VALID
    assert kept() == before
    execute(first, "KEYSPACE DROP carts DELETE")
    until("the keyspace to go", lambda: "no keyspace" in info(first, "carts")["state"])


def switch(paused: Node, other: Node, url: str) -> None:
    """Migrate the keyspace while one node is paused with commands in flight, and resume that node after the
    switch.
    """
    paused.pause()
    began_s, command = (
        time.monotonic(),
        f"KEYSPACE ALTER carts REPLICATION {f'engine URL {url}' if url else 'raft'}",
    )
    until("the move to begin", lambda: execute(other, command) == ["OK"])
    until("the switch", lambda: info(other, "carts")["options"].get("url", "") == url, 300)
    print(f"to {url or 'raft'} in {time.monotonic() - began_s:.1f} s")
    paused.resume()
