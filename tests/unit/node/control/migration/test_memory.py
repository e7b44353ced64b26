"""A migration frees the memory of its source without the cyclic garbage collector."""

import pytest
from tests.support.memory_client import Client, started
from tests.support.waiting import run_until


@pytest.mark.parametrize("mode", ["raft", "paxos"])
def test_split_frees_the_cache_of_the_old_shard(mode: str) -> None:
    cluster = started(1)
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE k REPLICATION {mode}") == client("SET k:1 x") == b"OK"
    machine = cluster.hosts[1].router.by_name[b"k"].machine
    cache = machine.context if mode == "raft" else machine._cells
    assert cache.dirty or cache.hot
    assert client("KEYSPACE ALTER k SHARDS 2") == b"OK"
    run_until(cluster.run, lambda: not (cache.dirty or cache.hot or cache.cold), within_ms=20_000)
    assert client("GET k:1") == b"x"
