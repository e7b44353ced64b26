"""Commands that arrive in one event are answered without waiting for a heartbeat."""

import random
from itertools import product

import pytest
from tests.support.interleaved_cluster import Interleaved
from tests.support.memory_cluster import encode

COMMANDS = [
    "INCR a:k",
    "GET b:k",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 b:s",
    "EVAL return(redis.call('GET',KEYS[1])) 1 b:s",
    "EVAL return(redis.call('INCR','b:undeclared')) 1 a:s",
    "MSET a:m 1 b:m 1",
]


def settle(cluster, milliseconds):
    for _ in range(milliseconds):
        while any(cluster.pending.values()):
            cluster.deliver_one(random.Random(0))
        cluster.tick()


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_every_pair_of_commands_is_answered_promptly(node):
    cluster = Interleaved(3, ("default", "a"), {}, is_fast=True)
    cluster.elect()
    cluster.run(20)
    clients = [cluster.connect(node) for _ in range(2)]
    cluster.submit(node, {clients[0]: encode(("KEYSPACE", "CREATE", "b", "SHARDS", 2))})
    settle(cluster, 1000)
    assert cluster.received(node, clients[0]) == b"+OK\r\n"
    for pair in product(COMMANDS, repeat=2):
        for texts in (["INCR k"], pair):  # The first puts another group on the fast path.
            chunks = {client: encode(text.split()) for client, text in zip(clients, texts, strict=False)}
            cluster.submit(node, chunks)
            settle(cluster, 10)
            for client in chunks:
                assert cluster.received(node, client)[:1] in (b"+", b":", b"$"), texts
