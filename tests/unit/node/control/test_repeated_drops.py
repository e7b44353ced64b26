"""Generated drops and changes of one keyspace overlap while a node is down or cut off."""

import random

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

DROP, KEEP = "KEYSPACE DROP k DELETE", "KEYSPACE DROP k KEEP"
CHANGES = ("KEYSPACE ALTER k SHARDS 2", "KEYSPACE ALTER k REPLICATION quorum", KEEP, DROP)


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(8))
def test_overlapping_drops_delete_no_write_that_follows_their_replies(seed):
    draw, cluster = random.Random(seed), started()
    leader = cluster.elect()
    absent, writer = leader % 3 + 1, Client(cluster, leader)
    assert writer(f"KEYSPACE CREATE k REPLICAS 1 NODES {draw.choice((leader, absent))}") == OK
    run_until_settled(cluster)
    if draw.random() < 0.5:
        cluster.kill(absent)
    else:
        cluster.cut = {pair for node in cluster.hosts for pair in ((node, absent), (absent, node))}
    commands = [DROP, *draw.sample(CHANGES, draw.randint(1, 2)), DROP]
    clients = [Client(cluster, leader) for _ in commands]
    for client, command in zip(clients, commands, strict=True):
        client.send(command)
        cluster.run(draw.choice((0, 0, 0, 20)))
    assert all(client.receive(within_ms=20_000) for client in clients)

    acknowledged = []
    for number in range(24):
        catalogue = cluster.hosts[leader].metadata_group.catalogue
        if not catalogue.has_keyspace("k") and writer(f"SET k:{number} v", within_ms=20_000) == OK:
            acknowledged.append(f"k:{number}")
        cluster.run(500)
    cluster.cut.clear()
    if absent not in cluster.hosts:
        cluster.start(absent)
    run_until_settled(cluster)
    assert acknowledged or KEEP in commands  # Kept keys may be on the absent node.
    assert [key for key in acknowledged if writer(f"GET {key}") != b"v"] == []
