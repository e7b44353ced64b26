"""`comity keyspace lead`, against the replies of nodes in memory."""

import pytest
from tests.support.cli_output import run_cli
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.cli import keyspace, member
from comity.ops.errors import CommandError


@pytest.fixture
def cluster(monkeypatch):
    nodes = settled_cluster(Cluster(3))

    def execute(_url, *words):
        reply = nodes.call(1, words, within_ms=3000)
        if reply.startswith(b"-"):
            raise CommandError(reply[1:].decode().strip(), 1)

    monkeypatch.setattr(keyspace, "execute", execute)
    monkeypatch.setattr(keyspace, "_warn_of_unready_leaders", lambda *_: None)
    return nodes


@pytest.fixture
def transfers(monkeypatch):
    """The requests to the admin port of the metadata group's leader."""
    sent = []
    monkeypatch.setattr(member, "_leader", lambda *_: None)
    monkeypatch.setattr(member, "_request_change", lambda _, body: sent.append(body) or (200, ""))
    return sent


def test_default_in_the_metadata_group_is_led_by_transferring_that_group(cluster, transfers, capsys):
    assert run_cli(capsys, "keyspace", "lead", "default", "2")[:2] == (
        0,
        "leadership was transferred to node 2\n",
    )
    assert transfers == [{"action": "transfer", "node": 2, "keyspace": "default"}]


def test_default_with_its_own_shards_leaves_the_metadata_group_alone(cluster, transfers, capsys):
    assert cluster.call(1, ("KEYSPACE", "ALTER", "default", "SHARDS", 2), within_ms=3000) == b"+OK\r\n"
    cluster.run(3000)
    code, out, _ = run_cli(capsys, "keyspace", "lead", "default", "2")
    assert (code, out, transfers) == (0, "transferring leadership of default to node 2\n", [])


def test_other_rejection_transfers_nothing(cluster, transfers, capsys):
    code, _, err = run_cli(capsys, "keyspace", "lead", "missing", "2")
    assert (code, transfers) == (1, [])
    assert "there is no keyspace 'missing'" in err
