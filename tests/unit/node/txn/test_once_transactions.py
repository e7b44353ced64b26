"""Transactions with CLIENT ONCE share log entries and a session, and a retry on any path runs once."""

import pytest
import redis
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.client.call import Call
from comity.client.commands import CommandRouter
from comity.client.request_ids import RequestIds
from comity.client.topology import ClusterTopology
from comity.store.limits import ReplicatedLimits, StoreLimits

SHARED = "app~comity-txn"
KEYS = [f"k:{number}" for number in range(6)]
SHAPES = {
    "one key": ["PING", "INCR k:0"],
    "a shard for each command": [f"INCR {key}" for key in KEYS],
    "a command across shards": ["INCR k:0", f"MGET {' '.join(KEYS)}"],
    "a command on all keys": ["INCR k:0", "DBSIZE"],
}


def transaction(client, sequence, *commands, name=SHARED):
    return client.pipeline("MULTI", *commands, f"CLIENT ONCE {name} {sequence} EXEC")[-1]


def change(cluster, command):
    assert Client(cluster)(command) == OK
    run_until_settled(cluster)


def machine_of(cluster, key):
    return cluster.hosts[1].router.tables[0].route_key(key).machine


@pytest.mark.parametrize("extra", [[], ["PING"]], ids=["direct", "queued"])
def test_concurrent_transactions_on_one_key_share_log_entries(extra):
    cluster = started()
    clients = [Client(cluster) for _ in range(64)]
    before = machine_of(cluster, b"n").applied
    for number, client in enumerate(clients):
        client.send("MULTI", "INCR n", *extra, f"CLIENT ONCE c{number} 1 EXEC")
    assert sorted(client.receive(3 + len(extra))[-1][0] for client in clients) == [*range(1, 65)]
    assert machine_of(cluster, b"n").applied - before < 16


@pytest.mark.slow
@pytest.mark.parametrize("commands", SHAPES.values(), ids=SHAPES)
def test_transactions_of_a_client_take_one_session_with_the_last_64_replies(commands):
    client = Client(cluster := started(1))
    change(cluster, "KEYSPACE CREATE k SHARDS 2")
    replies = {sequence: transaction(client, sequence, *commands) for sequence in range(1, 66)}
    assert len(machine_of(cluster, b"k:0").context.clients) == 1
    for shards in (4, 1):
        change(cluster, f"KEYSPACE ALTER k SHARDS {shards}")
        assert transaction(client, 1, *commands).startswith("INDETERMINATE")
        assert transaction(client, 2, *commands) == replies[2]
    assert client("GET k:0") == b"65"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("commands", SHAPES.values(), ids=SHAPES)
@pytest.mark.parametrize("name", ["app", SHARED])
def test_transaction_from_one_shard_is_replayed_after_a_split(commands, name):
    client = Client(cluster := started(1))
    first = transaction(client, 1, *commands, name=name)
    change(cluster, "KEYSPACE CREATE k SHARDS 3")
    assert transaction(client, 1, *commands, name=name) == first
    assert client("GET k:0") == b"1"


def test_client_may_count_from_1_in_a_new_keyspace():
    client = Client(cluster := started(1))
    for sequence in range(1, 67):
        assert transaction(client, sequence, "INCR n") == [sequence]
    change(cluster, "KEYSPACE CREATE k")
    assert transaction(client, 1, "INCR k:n") == [1]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("commands", SHAPES.values(), ids=SHAPES)
@pytest.mark.parametrize("name", ["app", SHARED])
def test_retry_of_a_transaction_stored_before_format_14_runs_once(name, commands, shards, monkeypatch):
    cluster = started(1)
    change(cluster, f"KEYSPACE CREATE k SHARDS {shards}")
    with monkeypatch.context() as patch:  # Each had its own session, and went through two-phase commit.
        patch.setattr("comity.node.txn.route.request_ids._SUFFIX", b"none")
        patch.setattr("comity.node.txn.route.direct.DirectTransactions._admits_once", lambda *_: False)
        patch.setattr("comity.node.txn.route.exec.ExecRouter._can_log_once", lambda *_: False)
        first = transaction(Client(cluster), 1, *commands, name=name)
    assert [*machine_of(cluster, b"k:0").context.clients.rows] == [name.encode() + b"\x001"]
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    cluster.run(200)
    client = Client(cluster)
    assert transaction(client, 1, *commands, name=name) == first
    assert client("GET k:0") == b"1"


def test_watch_aborts_a_first_attempt_but_not_a_retry():
    client = Client(started(1))
    for is_changed, reply in ((True, None), (False, [1]), (True, [1])):
        assert client("WATCH w") == OK
        client("INCR w" if is_changed else "PING")
        assert transaction(client, 1, "INCR n") == reply


@pytest.mark.slow_after_first
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("name", ["app", SHARED])
def test_attempt_past_a_hard_limit_leaves_no_receipt(name, shards):
    client = Client(cluster := started(1, limits=StoreLimits(replicated=ReplicatedLimits(answer_bytes=4000))))
    change(cluster, f"KEYSPACE CREATE k SHARDS {shards}")
    commands = [*SHAPES["a shard for each command"], *["GET k:big"] * 6]
    assert client("SETRANGE k:big 999 x") == 1000
    rejection = transaction(client, 1, *commands, name=name)
    assert client("DEL k:big") == 1
    for _ in range(2):
        assert transaction(client, 1, *commands, name=name) == [1] * 6 + [None] * 6
    assert rejection.startswith("ERR the replies of a transaction")


def test_reply_that_is_too_large_to_keep_displaces_no_other():
    client = Client(started(1))
    assert client("SETRANGE big 70000 x") == 70001
    assert transaction(client, 1, "INCR n") == [1]
    assert transaction(client, 2, "INCR n", "GET big")[0] == 2
    assert transaction(client, 2, "INCR n", "GET big").startswith("INDETERMINATE")
    assert transaction(client, 1, "INCR n") == [1]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("commands", SHAPES.values(), ids=SHAPES)
def test_python_client_takes_a_new_id_after_its_session_is_evicted(commands):
    client = Client(cluster := started(1, limits=StoreLimits(replicated=ReplicatedLimits(clients=1))))
    change(cluster, "KEYSPACE CREATE k SHARDS 2")
    members, ids = ClusterTopology([("127.0.0.1", 1)], "round-robin", ""), RequestIds()
    router = CommandRouter(members, "", str.encode)
    for expected_attempts in (1, 2):
        call = Call([router.request(tuple(each.split())) for each in commands], transaction=True)
        call.has_request_ids = True  # The router has not loaded the command table.
        for _ in range(expected_attempts):
            assert not call.replies
            *queued, last = client.pipeline(*([*map(str, each)] for each in call.commands_to_send(ids)))
            call.on_replies(
                [*queued, redis.ResponseError(last) if isinstance(last, str) else last], ids, members
            )
        assert isinstance(call.replies[-1], list)
        assert client(f"CLIENT ONCE other{expected_attempts} 1 INCRBY k:0 0") == expected_attempts


def test_session_without_a_trace_continues_at_any_sequence():
    assert transaction(Client(started(1)), 500, "INCR n") == [1]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["app", SHARED])
def test_keyspace_that_loses_a_transaction_loses_its_receipt_too(name):
    cluster = started()
    change(cluster, "KEYSPACE CREATE k REPLICATION primary-backup OPTION mode async REPLICAS 2 NODES 2,3")
    client = Client(cluster)
    assert "can lose acknowledged writes" in transaction(client, 9, "INCR k:n", "INCR n", name=name)
    assert transaction(client, 1, "INCR k:n", name=name) == [1]
    cluster.run(200)
    primary = cluster.hosts[2].router.tables[0].route_key(b"k:n").leader
    cluster.cut = {(2, 3), (3, 2)}
    assert transaction(Client(cluster, primary), 2, "INCR k:n", name=name) == [2]
    cluster.kill(primary)
    cluster.run(10_000)
    assert client("GET k:n") == b"1"
    for sequence in (1, 2, 2):
        assert transaction(client, sequence, "INCR k:n", name=name) == [sequence]
    assert client("GET k:n") == b"2"
