"""Commands take effect once if a cutover, a large reply or another node's request interrupts them."""

from random import Random

import pytest
from msgspec.structs import replace
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started

from comity.keyspaces.backends.datasets import survey
from comity.keyspaces.backends.descriptions import COPYING, LIVE, description_of
from comity.node.groups.external.replica import MAX_LISTINGS
from comity.protocols.engine.batches import Command
from comity.protocols.engine.contract import ABSENT, Row, Unavailable
from comity.protocols.engine.fairness import COMMITS_BETWEEN_PAUSES, PAUSE_REQUEST, Fairness
from comity.simulator.runtime.external_backend import URL

pytestmark = pytest.mark.slow

SCRIPT = ["EVAL", "return redis.call('INCR', KEYS[1])", 1, "far:script"]
COUNTERS = [f"far:{at}" for at in range(25)]
PIPELINES = [
    ([f"INCR {key}" for key in COUNTERS], [1] * len(COUNTERS)),
    (["MULTI", "INCR far:multi", "EXEC"], [OK, b"QUEUED", [1]]),
    (["WATCH far:watched"], [OK]),
    ([SCRIPT], [1]),
    (["BLPOP far:jobs 0"], [[b"far:jobs", b"a"]]),
    (["CLIENT ONCE me 1 INCR far:once"], [1]),
]


def with_keyspace(nodes, **abilities):
    cluster = started(nodes, BackendCluster)
    cluster.foreign.abilities = cluster.foreign.abilities._replace(**abilities)
    cluster.migrate(f"CREATE far {ENGINE} SHARDS 1")
    return cluster


@pytest.mark.parametrize("calls", range(8))
def test_cutover_after_any_backend_call_is_invisible(calls):
    cluster = with_keyspace(3, transaction_rows=10)
    assert Client(cluster, 3)("RPUSH far:jobs a b") == 2
    clients, cluster.delayed = [Client(cluster, 3) for _ in PIPELINES], []
    for client, (commands, _) in zip(clients, PIPELINES, strict=True):
        client.send(*commands)
    for _ in range(calls):
        cluster.step_calls()
    assert cluster.change("ALTER far REPLICATION raft")["replication"] == "raft"
    cluster.release_calls()
    for client, (_, replies) in zip(clients, PIPELINES, strict=True):
        assert client.receive(len(replies)) == replies
    assert set(Client(cluster)(["MGET", *COUNTERS, "far:multi", "far:script", "far:once"])) == {b"1"}
    assert Client(cluster)("LRANGE far:jobs 0 -1") == [b"b"]


@pytest.mark.soak_combinations("4-False")
@pytest.mark.parametrize("is_ordered", [True, False])
@pytest.mark.parametrize("max_rows", [4, 400])
def test_pipeline_that_is_cut_at_large_replies_equals_one_in_raft(monkeypatch, max_rows, is_ordered):
    monkeypatch.setattr("comity.node.groups.external.replica.ANSWER_BYTES", 8000)
    cluster, rng = with_keyspace(1, transaction_rows=max_rows), Random(max_rows)
    client = Client(cluster)
    if not is_ordered:
        cluster.hosts[1].clients.connections[client.connection].session.allow_any_order()
    forms = [*["GET {0}"] * 3, "GETSET {0} {1:05000}", "APPEND {0} x", "SETNX {0} x", "INCR {0}:count"]
    for step in range(40):
        drawn = [(rng.choice(forms), rng.randrange(6)) for _ in range(rng.randrange(3, 16))]
        found, expected = (
            client.pipeline(*[form.format(f"{name}:{key}", step) for form, key in drawn])
            for name in ("far", "near")
        )
        assert found == expected, step


def test_listings_beyond_the_limit_are_refused_while_the_backend_hangs():
    cluster = with_keyspace(3)
    clients, cluster.delayed = [Client(cluster, 3) for _ in range(MAX_LISTINGS + 1)], []
    for client in clients:
        client.send("KEYS far:*")
    cluster.release_calls()
    *replies, refusal = [client.receive()[0] for client in clients]
    assert replies == [[]] * MAX_LISTINGS
    assert refusal.startswith("TRYAGAIN")


def test_script_never_commits_to_rows_that_call_themselves_a_copy(monkeypatch):
    def before_cutover(*given):
        return replace(description_of(*given), state=COPYING)

    monkeypatch.setattr("comity.node.groups.external.describer.description_of", before_cutover)
    cluster = with_keyspace(1)
    assert survey(cluster.foreign)[0].state == COPYING
    assert Client(cluster)(SCRIPT) == 1
    assert survey(cluster.foreign)[0].state == LIVE


def test_attaching_waits_for_a_drop_that_has_not_fenced_the_rows():
    cluster = with_keyspace(3)
    leader = cluster.elect()
    client, alone = Client(cluster, leader), leader % 3 + 1
    cluster.cut = {pair for node in cluster.hosts for pair in ((node, alone), (alone, node))}
    cluster.call_backend = lambda _, call: call.failed(Unavailable("down"))
    Client(cluster, leader).send("KEYSPACE DROP far DELETE")
    cluster.run(100)
    assert "is being dropped" in client(f"KEYSPACE ATTACH far URL {URL} FORCE")


def test_pause_for_another_node_holds_only_writes_to_its_keys():
    loser, winner = Fairness(iter([0, 100, 200]).__next__), Fairness(lambda: 200)
    *_, request = [loser.on_lost([b"hot"]) for _ in range(3)]
    absent = Row(PAUSE_REQUEST, None, ABSENT)
    for row in (absent, request._replace(version=1), absent):  # A restore can remove the row.
        winner.on_read(row)
    kinds = [(b"hot", True), (b"hot", False), (b"cold", True)]
    commands = [Command(0, None, [key], 0, writes) for key, writes in kinds]
    for key, paused in ((b"cold", []), (b"hot", commands[:1])):
        for _ in range(COMMITS_BETWEEN_PAUSES):
            winner.on_won([key])
        winner.tick(0)
        assert list(filter(winner.is_paused, commands)) == paused
