"""A migration is cancelled, and names the key, if the new mode cannot hold a value."""

import json

import pytest
from tests.support.memory_client import OK, Client, started

from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.store.crdt.cell import MAX_LATTICE_BYTES
from comity.store.leaderless import registers

LIMIT_BYTES = 10_000


@pytest.mark.slow
@pytest.mark.parametrize("node", [1, 2], ids=["local", "proxied"])
@pytest.mark.parametrize(
    ("mode", "field_bytes"),
    [
        ("paxos", LIMIT_BYTES),
        ("engine URL simulated://engine", SimulatedEngine.abilities.value_bytes),
        ("quorum", 1),
        ("gossip", MAX_LATTICE_BYTES + 1),
    ],
)
def test_alter_is_cancelled_and_names_the_key(mode, field_bytes, node, monkeypatch):
    monkeypatch.setattr(registers, "MAX_REGISTER_BYTES", LIMIT_BYTES)
    cluster = started(2)
    client = Client(cluster)
    assert client("KEYSPACE CREATE k REPLICATION raft REPLICAS 1 NODES 1") == OK
    assert client.pipeline(*(f"SET k:{number} v" for number in range(50))) == [OK] * 50
    assert client(["HSET", "k:unfit", "f", bytes(field_bytes)]) == 1
    client(f"KEYSPACE ALTER k REPLICATION {mode} NODES {node}")
    cluster.run(2000)
    info = json.loads(client("KEYSPACE INFO k"))
    assert (info["replication"], info.get("move")) == ("raft", None)
    assert info["trouble"].count("key 'k:unfit' cannot be copied: ") == 1
    assert client.pipeline("HSTRLEN k:unfit f", "APPEND k:0 w") == [field_bytes, 2]
