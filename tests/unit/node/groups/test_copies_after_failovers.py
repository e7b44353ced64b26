"""WAIT confirms exactly the asynchronous writes that have survived, however long ago they were made."""

import random

import pytest
from tests.support.waiting_clients import ASYNC, Client, cluster_with, replicas, separate


def compact(host):
    replica = host.router.replicas[host.router.by_name[b"fast"].number]
    replica.core.compact_all(replica.machine.applied)


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(3))
def test_wait_confirms_exactly_the_surviving_writes_after_failovers_and_compactions(seed):
    rng, cluster, writers = random.Random(seed), cluster_with(ASYNC), {}

    def write_some(nodes):
        for _ in range(rng.randint(1, 3)):
            client, key = Client(cluster, rng.choice(nodes)), f"fast:{len(writers)}"
            assert client(f"SET {key} 1", run_ms=10) == b"+OK\r\n"
            writers[key] = client

    for _ in range(2):  # A third could roll back the last replica that knows where the first term ended.
        primary, *backups = replicas(cluster)
        write_some([primary, *backups])
        separate(cluster, primary, tuple(backups))
        if rng.random() < 0.7:
            write_some([primary])
        cluster.run(4000)
        write_some(backups)
        cluster.cut.clear()
        cluster.run(3000)
    for host in rng.sample(list(cluster.hosts.values()), 3):
        compact(host)
        for key, writer in writers.items():
            exists = Client(cluster, 1)(f"EXISTS {key}") == b":1\r\n"
            assert writer("WAIT 2 0") == (b":2\r\n" if exists else b":0\r\n"), key
