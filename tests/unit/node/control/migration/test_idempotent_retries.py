"""CLIENT ONCE executes every new request, and no retry, while keyspaces are created, altered and dropped."""

from unittest import mock

import pytest
from tests.support.memory_client import started

OK, QUEUED = b"+OK\r\n", b"+QUEUED\r\n"
END = b"$3\r\nend\r\n"
KEYS = [f"k:{number}" for number in range(6)]


def call(cluster, *commands):
    connection, received = cluster.connect(1), b""
    cluster.send(1, connection, *commands, ("ECHO", "end"))
    for _ in range(2000):
        cluster.run(1)
        received += cluster.received(1, connection)
        if received.endswith(END):
            return received.removesuffix(END)
    raise AssertionError(f"replies are missing after {received}")


def change(cluster, text):
    assert cluster.call(1, ("KEYSPACE", *text.split()), within_ms=3000) == OK
    for _ in range(300):
        catalogue = cluster.hosts[1].metadata_group.catalogue
        if not catalogue.migrations and not catalogue.desired:
            return
        cluster.run(10)
    raise AssertionError(f"{text} did not finish")


def transaction(cluster, sequence, *commands):
    replies = call(cluster, ("MULTI",), *commands, ("CLIENT", "ONCE", "app", sequence, "EXEC"))
    return replies.rpartition(QUEUED)[2]


@pytest.mark.parametrize("shards", [1, 3])
def test_client_that_counts_from_1_in_a_new_keyspace_has_all_its_writes_done(shards):
    cluster = started(1)
    earlier = [("CLIENT", "ONCE", "app", number, "SET", f"a{number}", "x") for number in range(1, 151)]
    assert call(cluster, *earlier) == OK * 150
    change(cluster, f"CREATE k SHARDS {shards}")
    later = [("CLIENT", "ONCE", "app", number, "SET", f"k:{number}", "x") for number in range(1, 151)]
    assert call(cluster, *later) == OK * 150
    assert call(cluster, ("DBSIZE",)) == b":300\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [
        ["CREATE k SHARDS 2", "ALTER k SHARDS 4", "ALTER k SHARDS 1", "DROP k KEEP", "CREATE k SHARDS 2"],
        ["CREATE k", "ALTER k REPLICATION chain", "ALTER k REPLICATION paxos", "ALTER k REPLICATION raft"],
        ["CREATE k SHARDS 2", "ALTER k REPLICATION gossip SHARDS 1", "DROP k KEEP"],
        ["ALTER default SHARDS 3", "CREATE k REPLICATION paxos", "ALTER k REPLICATION raft SHARDS 2"],
    ],
    ids=["shards", "modes", "kept", "default"],
)
def test_retries_of_commands_and_transactions_get_their_first_replies_after_each_migration(steps):
    cluster = started(1)
    commands, transactions, rounds = {}, {}, 0
    for step in [None, *steps]:
        if step:
            change(cluster, step)
        if not cluster.hosts[1].router.tables[0].route_key(b"k:0").has_log:
            assert call(cluster, next(iter(commands))).startswith(b"-ERR CLIENT is not supported")
            continue
        rounds += 1
        for key in KEYS:
            command = ("CLIENT", "ONCE", "app", len(commands) + 1, "INCR", key)
            commands[command] = b":%d\r\n" % rounds
        queued = [("INCRBY", f"{key}t", at + 1) for at, key in enumerate(KEYS)]
        transactions[rounds] = b"*6\r\n" + b"".join(b":%d\r\n" % (rounds * (at + 1)) for at in range(6))
        assert call(cluster, *commands) == b"".join(commands.values()), step
        assert {number: transaction(cluster, number, *queued) for number in transactions} == transactions, (
            step
        )
    assert call(cluster, ("GET", "k:0"), ("GET", "k:0t")) == b"$1\r\n%d\r\n" % rounds * 2


def test_transaction_is_not_answered_with_the_replies_of_another_one():
    cluster = started(1)
    assert transaction(cluster, 1, ("SET", "a", "x")) == b"*1\r\n+OK\r\n"
    assert transaction(cluster, 1, ("SET", "b", "x")).startswith(b"-ERR this client id and sequence")
    change(cluster, "CREATE k")
    for _ in range(2):
        assert transaction(cluster, 1, ("INCR", "k:a")) == b"*1\r\n:1\r\n"
    assert call(cluster, ("EXISTS", "b"), ("GET", "k:a")) == b":0\r\n$1\r\n1\r\n"


def test_script_is_rejected_and_not_run():
    cluster = started(1)
    script = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n")
    assert call(cluster, ("CLIENT", "ONCE", "app", 1, *script)).startswith(b"-ERR 'eval' cannot be used")
    assert transaction(cluster, 2, script).startswith(b"-ERR 'eval' cannot be in a transaction")
    assert call(cluster, ("EXISTS", "n")) == b":0\r\n"


def test_records_of_format_7_answer_retries_but_no_request_to_a_new_keyspace():
    cluster = started(1)
    retry = ("CLIENT", "ONCE", "app", 1, "INCR", "n")
    with mock.patch.object(cluster.hosts[1].context, "format", 7):
        assert call(cluster, retry) == b":1\r\n"
    assert all(row.receipts is None for row in cluster.hosts[1].default.machine.context.clients.rows.values())
    change(cluster, "CREATE k")
    assert call(cluster, retry) == b":1\r\n"
    assert call(cluster, ("CLIENT", "ONCE", "app", 1, "INCR", "k:n")).startswith(b"-INDETERMINATE")
