"""A transaction that is retried with CLIENT ONCE delivers each of its messages exactly once."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.runtime import message_marks
from comity.node.runtime.message_marks import DeliveredMarks, MarkedCommand, transaction_mark
from comity.node.txn.reply.node_commands import NestedNodeCommands

WRITES = {
    "no keys": [],
    "one shard": ["INCR n"],
    "two shards": ["INCR n", "INCR o:n"],
    "fetched": ["MGET n o:n"],
}


def transaction(writes, sequence=1):
    return [
        "MULTI",
        *writes,
        "PUBLISH news a",
        "PUBLISH news a",
        f"CLIENT ONCE shop~comity-txn {sequence} EXEC",
    ]


def with_subscribers():
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE o") == OK
    cluster.run(500)
    subscribers = [Client(cluster, node) for node in (1, 2, 3)]
    for each in subscribers:
        each("SUBSCRIBE news")
    return cluster, lambda: [len(each.receive(99, within_ms=50)) for each in subscribers]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("writes", WRITES.values(), ids=WRITES)
def test_retry_on_any_node_publishes_nothing_twice(writes):
    cluster, counts = with_subscribers()
    replies = [Client(cluster, node).pipeline(*transaction(writes))[-1] for node in (1, 1, 2)]
    assert replies[0][-2:] == [3, 3]
    assert replies == replies[:1] * 3
    assert counts() == [2, 2, 2]
    Client(cluster, 3).pipeline(*transaction(writes, sequence=2))
    assert counts() == [2, 2, 2]


@pytest.mark.slow
def test_retry_publishes_what_the_first_attempt_has_committed_but_not_sent(monkeypatch):
    cluster, counts = with_subscribers()
    with monkeypatch.context() as patch:
        patch.setattr(NestedNodeCommands, "run_after_commit", lambda *_: None)
        Client(cluster).pipeline(*transaction(["INCR n"]))
    assert counts() == [0, 0, 0]
    assert Client(cluster, 2).pipeline(*transaction(["INCR n"]))[-1] == [1, 3, 3]
    assert counts() == [2, 2, 2]


def test_busy_client_displaces_no_other_and_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(message_marks, "MAX_TRANSACTIONS", 200)
    delivered = DeliveredMarks()

    def is_new(client, sequence):
        mark = MarkedCommand([], transaction_mark(b"%d" % client, b"%d" % sequence, []), 0).mark
        if is_missing := not delivered.has(mark):
            delivered.add(mark)
        return is_missing

    assert is_new(0, 1)
    assert all(is_new(1, sequence) for sequence in range(1000))
    assert not any([is_new(0, 1), is_new(1, 999), is_new(1, 936)])
    assert all(is_new(client, 1) for client in range(2, 300))
    assert is_new(0, 1)
