"""What `comity member` says about swapped addresses, and about a removal that loses a keyspace."""

import json

import pytest
import typer
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply
from tests.support.settled_cluster import settled_cluster

from comity.cli import member
from comity.observe.status import Addresses
from comity.ops import member_checks
from comity.ops.keyspace_status import KeyspaceStatus
from comity.ops.node_status import NodeStatus, leader_among

ON_HOSTS = [{"peer": f"h{node}:6479", "redis": f"h{node}:6379"} for node in (1, 2)]
ON_ONE_HOST = [{"peer": f"h:710{node}", "redis": f"h:700{node}"} for node in (1, 2)]


@pytest.mark.parametrize(
    ("peer", "redis", "members", "mistake"),
    [
        ("h4:6479", "h4:6379", ON_HOSTS, ""),
        ("h4:6479", "", ON_HOSTS, ""),
        ("h4:1", "h4:2", ON_HOSTS, ""),
        ("h:7104", "h:7004", ON_ONE_HOST, ""),
        ("h4:6379", "h4:6479", ON_HOSTS, "swapped"),
        ("[::4]:6379", "", ON_HOSTS, "swapped"),
        ("h:7004", "h:7104", ON_ONE_HOST, "swapped"),
        ("h4:1", "h4:1", ON_HOSTS, "the same"),
    ],
)
def test_addresses_are_compared_with_those_of_the_members(peer, redis, members, mistake):
    found = member_checks.address_mistake(peer, redis, [Addresses(**each) for each in members])
    assert mistake in found if mistake else not found


@pytest.mark.slow
def test_removal_of_a_down_node_asks_only_if_a_keyspace_is_lost(monkeypatch, capsys):
    cluster = Cluster(3)
    settled_cluster(cluster)
    definitions = {"orders": (), "carts": ("REPLICATION", "gossip"), "alone": ("REPLICAS", 1, "NODES", 3)}
    for name, words in definitions.items():
        assert cluster.call(1, ("KEYSPACE", "CREATE", name, *words), within_ms=8000) == b"+OK\r\n"
    cluster.run(1000)

    def ask(node, *words):
        return json.loads(parse_reply(cluster.call(node, words, within_ms=2000)))

    def seen(_=""):
        up = cluster.hosts
        return [NodeStatus(n, str(n), ask(n, "COMITY.STATUS") if n in up else None) for n in (1, 2, 3)]

    def keyspaces(address):
        rows = parse_reply(cluster.call(int(address), ("KEYSPACE", "LIST"), within_ms=2000))
        return [
            KeyspaceStatus(*map(bytes.decode, row), ask(int(address), "KEYSPACE", "INFO", row[0]))
            for row in rows
        ]

    def remove(node, yes=False):
        sent.clear()
        member.remove(node, yes=yes)
        return len(sent)

    sent = []
    monkeypatch.setattr(member, "query_members", seen)
    monkeypatch.setattr(member, "_send_change", lambda *words: sent.append(words))
    monkeypatch.setattr(member_checks, "query_keyspaces", keyspaces)
    monkeypatch.setattr(member_checks, "query_machines", lambda _: {1: "a", 2: "b", 3: "a"})
    cluster.kill(2)
    cluster.run(3000)
    assert (remove(2), sent[0][1]["accept_loss"]) == (1, False)
    assert "machine a has 2 of the 2 voters" in capsys.readouterr().err
    cluster.start(2)
    cluster.run(3000)
    assert member_checks.removal_losses(3, leader_among(seen(), "default"), seen()) == []
    cluster.kill(3)
    cluster.run(3000)
    with pytest.raises(typer.Exit):  # A script has not agreed.
        remove(3)
    said = capsys.readouterr().err
    assert ("--yes" in said, "'alone" in said, "'orders" in said, sent) == (True, True, False, [])
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: False)
    with pytest.raises(typer.Exit):
        remove(3)
    assert sent == []
    assert (remove(3, yes=True), sent[0][1]["accept_loss"]) == (1, True)
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: True)
    assert (remove(3), sent[0][1]["accept_loss"]) == (1, True)

    def unreachable(_):
        raise OSError("no answer")

    monkeypatch.setattr(member_checks, "query_keyspaces", unreachable)
    with pytest.raises(typer.Exit):
        remove(3)
    assert ("cannot check" in capsys.readouterr().err, sent) == (True, [])
