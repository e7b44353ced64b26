"""A migration between distant nodes finishes while clients keep changing its keys."""

import random

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.config import NodeLimits
from comity.units import SECOND_NS

KEYS, WRITES_PER_STEP, STEP_MS = 10_000, 300, 100


@pytest.mark.slow
def test_split_outpaces_the_writes_at_a_round_trip_of_200_ms() -> None:
    cluster, rng = DelayedCluster(bounds=NodeLimits(flush_interval_ns=SECOND_NS)), random.Random(1)
    settled_cluster(cluster)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k"), within_ms=5000) == b"+OK\r\n"
    client, expected = cluster.connect(1), {}

    def write(numbers: range | list[int], value: int) -> None:
        expected.update(dict.fromkeys(numbers, value))
        pairs = [word for number in numbers for word in (f"k:{{a}}{number}", value)]
        cluster.send(1, client, *[("MSET", *pairs[at : at + 60]) for at in range(0, len(pairs), 60)])
        cluster.run(STEP_MS)

    write(range(KEYS), 0)
    cluster.distant = {1, 2, 3}
    admin = cluster.connect(1)
    cluster.send(1, admin, ("KEYSPACE", "ALTER", "k", "SHARDS", 2))
    for step in range(350):
        write(rng.sample(range(KEYS), WRITES_PER_STEP), step)
        if step > 10 and not cluster.hosts[1].metadata_group.catalogue.migrations:
            break
    else:
        raise AssertionError("the split did not finish")
    cluster.distant = ()
    cluster.run(3000)
    assert b"-" not in cluster.received(1, client)
    for number in range(0, KEYS, 200):
        assert cluster.call(1, ("GET", f"k:{{a}}{number}")).split()[1] == b"%d" % expected[number]
