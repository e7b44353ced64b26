"""A pipeline gives the same replies and data as its commands sent one by one, even if some are retried."""

import pytest
from tests.support.memory_client import Client, started

LOCKS_K = {"database": "COPY k k DB 1 REPLACE", "keyspace": "MSET k 0 wide:k 0"}
"""Cross-shard transactions whose lock on `k` outlasts their reply, so that the next request is retried."""
REQUESTS = [
    "MULTI;INCR k;EXEC",
    "WATCH n;INCR n;{lock};MULTI;INCR k;EXEC",
    "MULTI;INCR k;SELECT 1;EXEC",
    "MULTI;INCR k;PUBLISH news x;EXEC",
    "MULTI;INCR k;EVAL return(1) 0;EXEC",
    "MULTI;INCR k;CLIENT ONCE me 1 EXEC",
    "EVAL return(redis.call('INCR','k')) 0",
    "COMITY.AT linearizable INCR k",
    "BLPOP k 0",
    "XREAD BLOCK 0 STREAMS k $",
    "WATCH k",
]
FOLLOWERS = "INCR n;GET n;EVAL return(redis.call('INCR','n')) 0;INCR k;SELECT 0;MGET k n"


def replies_to(commands, pipelined):
    cluster = started()
    client = Client(cluster, node=cluster.elect() % 3 + 1)
    for command in ("KEYSPACE CREATE wide", "MSET k 0 n 100 wide:k 0", "SELECT 1", "SET k 0", "SELECT 0"):
        assert client(command) == b"OK"
    return client.pipeline(*commands) if pipelined else list(map(client, commands))


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("lock", LOCKS_K)
@pytest.mark.parametrize("request_text", REQUESTS)
def test_commands_behind_a_retried_request_run_after_it(lock, request_text):
    commands = f"{{lock}};{request_text};{FOLLOWERS}".format(lock=LOCKS_K[lock]).split(";")
    assert replies_to(commands, pipelined=True) == replies_to(commands, pipelined=False)


def test_plain_writes_are_pipelined_again_after_a_transaction():
    cluster = started()
    leader = cluster.elect()
    client = Client(cluster, node=leader)
    assert client.pipeline("MULTI", "INCR k", "EXEC")[-1] == [1]
    cluster.cut = {(leader, other) for other in cluster.hosts}
    client.send("INCR k")
    client.send("INCR k")
    assert cluster.hosts[leader].clients.connections[client.connection].outstanding == 2
