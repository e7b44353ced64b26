"""Transactions with CLIENT ONCE share log entries and a session, and a retry on any path runs once."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.formats.versions import SUPPORTED, WITH_TRANSACTION_SESSIONS, Formats

KEYS = [f"k:{number}" for number in range(6)]
SHAPES = {
    "one key": ["PING", "INCR k:0"],
    "a shard for each command": [f"INCR {key}" for key in KEYS],
    "a command across shards": ["INCR k:0", f"MGET {' '.join(KEYS)}"],
}


def transaction(client, sequence, *commands):
    return client.pipeline("MULTI", *commands, f"CLIENT ONCE app {sequence} EXEC")[-1]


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


@pytest.mark.slow_after_first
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
def test_transaction_from_one_shard_is_replayed_after_a_split(commands):
    client = Client(cluster := started(1))
    first = transaction(client, 1, *commands)
    change(cluster, "KEYSPACE CREATE k SHARDS 3")
    assert transaction(client, 1, *commands) == first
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
def test_retry_across_finalize_runs_once(commands, shards):
    cluster = started(1, formats=Formats(SUPPORTED.oldest, WITH_TRANSACTION_SESSIONS - 1))
    change(cluster, f"KEYSPACE CREATE k SHARDS {shards}")
    first = transaction(Client(cluster), 1, *commands)
    assert [*machine_of(cluster, b"k:0").context.clients.rows] == [b"app\x001"]
    cluster.formats = SUPPORTED
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    cluster.run(200)
    client = Client(cluster)
    assert client("COMITY.FINALIZE") == SUPPORTED.newest
    assert transaction(client, 1, *commands) == first
    assert client("GET k:0") == b"1"


def test_watch_aborts_a_first_attempt_but_not_a_retry():
    client = Client(started(1))
    for is_changed, reply in ((True, None), (False, [1]), (True, [1])):
        assert client("WATCH w") == OK
        client("INCR w" if is_changed else "PING")
        assert transaction(client, 1, "INCR n") == reply


def test_reply_that_is_too_large_to_keep_displaces_no_other():
    client = Client(started(1))
    assert client("SETRANGE big 70000 x") == 70001
    assert transaction(client, 1, "INCR n") == [1]
    assert transaction(client, 2, "INCR n", "GET big")[0] == 2
    assert transaction(client, 2, "INCR n", "GET big").startswith("INDETERMINATE")
    assert transaction(client, 1, "INCR n") == [1]
