"""Catalogue changes that conflict with each other."""

from unittest.mock import patch

import pytest
from tests.support.memory_client import Client, started


@pytest.mark.slow
def test_change_that_keeps_losing_to_others_says_that_nothing_was_done(monkeypatch):
    monkeypatch.setattr("comity.node.control.metadata_group.MAX_ATTEMPTS", 2)
    cluster = started(1)
    clients = {f"k{number}": Client(cluster) for number in range(6)}
    with patch.object(cluster, "_propagate"):  # The commands arrive in one turn.
        for name, client in clients.items():
            client.send(f"KEYSPACE CREATE {name}")
    cluster.turn(1)
    cluster.run(5000)
    errors = {name: reply for name, client in clients.items() if (reply := client.receive()[0]) != b"OK"}
    assert {reply.split()[0] for reply in errors.values()} == {"TRYAGAIN"}
    assert cluster.hosts[1].metadata_group.catalogue.shard_maps().keys() == clients.keys() - errors.keys()
