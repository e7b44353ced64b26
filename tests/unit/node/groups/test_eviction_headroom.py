"""Evictions under sustained writes are few, and leave little of the limit unused."""

import pytest
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

LIMIT, VALUE, WRITES = 1 << 20, "v" * 2000, 60


@pytest.mark.slow
@pytest.mark.parametrize(("pause_ms", "max_evictions", "min_share"), [(1, 15, 0.96), (110, WRITES, 0.995)])
def test_only_close_writes_share_evictions(pause_ms, max_evictions, min_share):
    cluster = settled_cluster(Cluster(1))
    client, replica = Client(cluster), cluster.hosts[1].default
    assert client(f"CONFIG SET maxmemory {LIMIT} maxmemory-policy allkeys-lru") == OK
    assert client("MSET " + " ".join(f"old{number} {VALUE}" for number in range(700))) == OK
    cluster.run(1500)
    state, evicted = replica.machine.context, set()
    for number in range(WRITES):
        assert client(f"SET new{number} {VALUE}") == OK
        cluster.run(pause_ms)
        evicted.add(state.evicted_key_count)
        assert min_share * LIMIT < replica.size_bytes() < 1.01 * LIMIT
    assert len(evicted) <= max_evictions


def test_scan_forgets_deleted_keys_and_finds_them_once_they_exist_again():
    cluster = settled_cluster(Cluster(1))
    client, state = Client(cluster), cluster.hosts[1].default.machine.context
    keys = [f"k{number}" for number in range(600)]
    for kept in (300, 0, 599):
        assert client("MSET " + " ".join(f"{key} v" for key in keys)) == OK
        client("DEL " + " ".join(keys[kept:]))
        assert {place[8:].decode() for place, _ in state.walk()} == set(keys[:kept])
        assert len([*state.created_keys.hashes()]) == kept
