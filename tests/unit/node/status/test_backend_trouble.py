"""The reason why an external backend fails reaches clients and operators, and clears by itself."""

import json

import pytest
from tests.support.backend_cluster import BackendQueues
from tests.support.memory_client import OK, Client
from tests.support.queue_cluster import GATEWAY, MEMBER

from comity.node.status.survey import Report
from comity.node.status.verdict import HEALTHY, UNAVAILABLE, judge
from comity.protocols.engine.contract import PROBE, Abilities, EngineError, Full

pytestmark = pytest.mark.slow


def verdict_of(cluster, nodes=(1, 2, 3, 4)):
    def ask(node, command):
        return json.loads(Client(cluster, node)(command)) if node in nodes else None

    ask(nodes[0], "COMITY.CLUSTER")  # It makes the node ask the others.
    return judge(
        [Report(node, ask(node, "COMITY.STATUS"), ask(node, "COMITY.CLUSTER")) for node in cluster.hosts]
    )


def backend_of(cluster, node):
    return json.loads(Client(cluster, node)("KEYSPACE INFO q"))["backend"]


def fail_puts(cluster, monkeypatch, error):
    """Let the backend fail each write that has a row to store, whether or not its conditions hold."""
    for name, rows_of in (("write", list), ("commit", lambda commit: commit.rows)):

        def call(space, given, original=getattr(cluster.foreign, name), rows_of=rows_of):  # noqa: B008
            if any(row.value is not None for row in rows_of(given)):
                raise error
            return original(space, given)

        monkeypatch.setattr(cluster.foreign, name, call)


@pytest.mark.parametrize("has_transactions", [True, False])
def test_backend_that_fills_while_nobody_writes_is_named_everywhere(monkeypatch, has_transactions):
    cluster = BackendQueues()
    assert cluster.write("SET {a} 1;SET {b} 2") == [OK, OK]
    if not has_transactions:
        cluster.foreign.abilities = Abilities(*cluster.foreign.abilities[:7])
    cluster.run(5000)
    assert not any(PROBE in rows for rows in cluster.foreign.rows.values())
    fail_puts(cluster, monkeypatch, Full("no space"))
    cluster.run(5000)
    for node in MEMBER, GATEWAY:
        assert backend_of(cluster, node) == {"readable": True, "writable": False, "trouble": "no space"}
    verdict = verdict_of(cluster)
    assert (verdict.state, verdict.areas["availability"]) == (UNAVAILABLE, "nodes 1, 2, 3, 4 cannot write q")
    (cause,) = [each for each in verdict.problems if each.remedy and each.topic == "keyspaces"]
    assert cause.text.endswith("backend serves reads, but writes fail at nodes 1, 2, 3, 4: no space")
    assert "more space" in cause.remedy
    assert verdict_of(cluster, [GATEWAY]).problems[0].name == "backend-failing", "as on its dashboard"

    client, refusal = Client(cluster, GATEWAY), "ERR external backend of keyspace 'q': no space"
    assert client.pipeline("SET q:a 3", "GET q:a", "DEL q:b", "DBSIZE") == [refusal, b"1", 1, 1]
    assert client("KEYS q:*") == [b"q:a"]
    assert backend_of(cluster, GATEWAY)["trouble"] == "no space"
    monkeypatch.undo()
    cluster.run(1100)
    assert verdict_of(cluster).state == HEALTHY


def test_unreachable_backend_raises_an_alert_until_it_is_back():
    cluster = BackendQueues()
    cluster.unreachable_from = cluster.hosts
    cluster.run(26_000)
    (alert,) = json.loads(Client(cluster, GATEWAY)("COMITY.CLUSTER"))["alerts"]
    assert alert["text"] == "cannot read or write q: the external backend fails: connection refused"
    cause = verdict_of(cluster).problems[0]
    assert cause.text.endswith("fails reads and writes at nodes 1, 2, 3, 4: connection refused")
    cluster.unreachable_from = ()
    cluster.run(6100)
    assert verdict_of(cluster).state == HEALTHY
    assert not json.loads(Client(cluster, GATEWAY)("COMITY.CLUSTER"))["alerts"]
    events = [event for node, event, _ in cluster.notes if node == MEMBER and event.startswith("engine ")]
    assert events == ["engine failed", "engine is back"]


def test_gateway_avoids_the_replicas_that_cannot_reach_the_backend():
    cluster = BackendQueues()
    cluster.unreachable_from = {1, 2}
    cluster.run(5000)
    assert [Client(cluster, GATEWAY)("INCR q:a", within_ms=100) for _ in range(3)] == [1, 2, 3]
    assert backend_of(cluster, GATEWAY)["writable"]
    assert "at nodes 1, 2: connection refused" in verdict_of(cluster).problems[0].text


def test_unknown_outcome_has_the_reason_of_the_backend(monkeypatch):
    cluster = BackendQueues(deadline_ms=300)
    fail_puts(cluster, monkeypatch, EngineError("no standby"))
    for node in MEMBER, GATEWAY:
        for commands in "INCR q:a", "MULTI;INCR q:a;EXEC", "EVAL redis.call('INCR',KEYS[1]) 1 q:a":
            reply = Client(cluster, node).pipeline(*commands.split(";"))[-1]
            assert reply.startswith("INDETERMINATE external backend of keyspace 'q': no standby; "), commands
    assert cluster.admin("CONFIG SET comity-outage wait") == OK
    client = Client(cluster, GATEWAY)
    assert client.pipeline("INCR q:a", within_ms=5000) == []
    assert cluster.hosts[GATEWAY].clients.connections[client.connection].closing


@pytest.mark.soak_combinations
@pytest.mark.parametrize("removal", ["LTRIM q:done 0 9", "DEL q:done", "PEXPIRE q:done 1", "SET q:done 1"])
@pytest.mark.parametrize("is_divided", [True, False])
def test_large_collection_is_named_until_any_node_shrinks_it(removal, is_divided):
    cluster = BackendQueues()
    limits = {"collection_bytes": is_divided << 17, "value_bytes": 1 << 17}
    cluster.foreign.abilities = cluster.foreign.abilities._replace(**limits)
    for node in cluster.hosts.values():
        for group in node.router.replicas.values():
            if group.is_external:
                group.core.abilities = None
    client, push = Client(cluster, 1), ["RPUSH", "q:done", *["x" * 196] * 200]

    def warnings():
        return [each.text for each in verdict_of(cluster).problems if each.name == "collection-large"]

    assert client(push) == 200
    assert warnings() == []
    assert client(push) == 400
    cluster.run(11_000)
    assert warnings() == ["keyspace q: b'q:done' has 61% of the 0.125 MiB that a collection may have"]
    assert verdict_of(cluster).state == HEALTHY

    assert client("ACL SETUSER monitor on >secret +@all ~other:*") == OK
    monitor = Client(cluster, 1)
    assert monitor("AUTH monitor secret") == OK
    status = monitor("COMITY.STATUS")
    assert b"(hidden) has 61%" in status
    assert b"q:done" not in status

    assert Client(cluster, 2)(removal) in (OK, 1)
    cluster.run(11_000)
    assert warnings() == []
