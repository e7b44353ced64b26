"""A transaction that arrives in one piece behaves as if its commands had arrived one by one."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster


def run(commands, pipelined):
    """Return the replies to the commands, and how often each command was counted."""
    cluster = settled_cluster(Cluster(1))
    cluster.call(1, ("ACL", "SETUSER", "app", "on", ">pw", "~a", "+@all"))
    client = cluster.connect(1)
    for part in [commands] if pipelined else [[command] for command in commands]:
        cluster.send(1, client, *part)
        cluster.run(10)
    counts = {name: info.calls for name, info in cluster.hosts[1].clients.command_index.by_name.items()}
    return cluster.received(1, client), counts


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "text",
    [
        "MULTI;SET a 1;incr a;IncR a;PING;GET a;LPUSH a x;EVAL return(1) 0;EXEC;GET a",
        "MULTI;SET a 1;INCR a;INCR;NOSUCH;INCR a;EXEC;GET a",
        "MULTI;SET a 1;INCR a;WATCH a;MULTI;INCR a;DISCARD;INCR a;GET a",
        "MULTI;SET a 1;INCR a;RESET;INCR a;GET a",
        "AUTH app pw;MULTI;SET a 1;INCR a;INCR b;INCR a;EXEC",
        "CONFIG SET comity-transaction-commands 3;MULTI;INCR a;INCR a;INCR a;INCR a;INCR a;EXEC;GET a",
    ],
)
def test_pipelined_transaction_gets_the_same_replies_and_statistics(text):
    commands = [tuple(command.split()) for command in text.split(";")]
    replies, counts = run(commands, pipelined=True)
    assert b"+QUEUED" in replies
    assert (replies, counts) == run(commands, pipelined=False)
