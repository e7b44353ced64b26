"""Leaderless keyspaces run the ordinary handlers on contexts of their own, which must offer all they use."""

from __future__ import annotations

import pytest
from tests.support.memory_client import OK, Client, started

from comity.replica import SeededRng
from comity.simulator.generated import forms
from comity.simulator.generated.features import Features
from comity.simulator.generated.values import Values


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["gossip", "quorum", "paxos"])
def test_no_generated_command_fails_with_an_internal_error(mode):
    cluster = started(1)
    client, random = Client(cluster), SeededRng(1, mode)
    assert client(f"KEYSPACE CREATE t REPLICATION {mode}") == OK
    cluster.run(500)
    failed = set()
    for kind in forms.KEY_LETTERS:
        values = Values(random, Features(types=(kind,), keys_per_type=1, prefixes=("t:",), ttls=True))
        for form in random.shuffled(forms.BY_TYPE[kind] * 8):
            words = values.words(form, kind)
            cluster.send(1, client.connection, words)
            if "internal error" in str(client.receive(1)):
                failed.add(form.name)
    assert not failed
