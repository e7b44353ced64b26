"""A search is as current and as complete as a read, during failures and migrations."""

from unittest.mock import patch

import pytest
from tests.support.feed_consumer import finish_migrations, run_until
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster
from tests.support.replies import parse_replies
from tests.support.searching import (
    CREATE,
    UNKNOWN,
    cluster_with_index,
    found,
    indexed_groups,
    isolate,
    keys,
    write_documents,
)

from comity.node.control.index_activation import IndexActivation
from comity.node.groups.internal_requests import submit
from comity.node.runtime.config import NodeLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.search import shard_search
from comity.store.search.activation import CONFIGURE, configure_command
from comity.store.state.shard_index import ShardIndex

pytestmark = pytest.mark.slow
SHORT_DEADLINE = NodeLimits(request_deadline_ns=600_000_000)


def nodes_of(cluster, keyspace="o"):
    return [group.nodes[0] for group in cluster.hosts[1].metadata_group.catalogue.groups_of(keyspace)]


@pytest.mark.ci_cases("", "SHARDS 3 REPLICAS 1")
@pytest.mark.parametrize(
    "options", ["", "SHARDS 3 REPLICAS 1", "REPLICATION chain", "REPLICATION primary-backup"]
)
def test_every_node_sees_each_acknowledged_write(options):
    cluster, _ = cluster_with_index(f"KEYSPACE CREATE o {options}")
    clients = [Client(cluster, node) for node in (1, 2, 3)]
    for number in range(6):
        write_documents(clients[number % 3], [number])
        assert [found(client) for client in clients] == [keys(range(number + 1))] * 3


def test_index_survives_a_failover_and_the_restart_of_all_nodes():
    cluster, _ = cluster_with_index("KEYSPACE CREATE o SHARDS 2", documents=5)
    cluster.kill(leader := cluster.elect())
    client = Client(cluster, cluster.elect())
    write_documents(client, [5])
    assert found(client) == keys(range(6))
    cluster.start(leader)
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
    cluster.elect()
    cluster.run(300)
    assert found(Client(cluster, leader)) == keys(range(6))


def test_isolated_node_answers_only_weak_searches():
    cluster, client = cluster_with_index(documents=2, bounds=SHORT_DEADLINE)
    cluster.run(200)
    isolate(cluster, node := cluster.elect() % 3 + 1)
    assert Client(cluster, node % 3 + 1)("DEL o:0") == 1
    client = Client(cluster, node)
    assert client("COMITY.AT eventual FT.SEARCH i * NOCONTENT") == [2, b"o:0", b"o:1"]
    assert found(client).startswith("CLUSTERDOWN")
    assert client("COMITY.CONSISTENCY eventual") == OK
    assert found(client) == keys(range(2))


@pytest.mark.soak_after_first
@pytest.mark.parametrize("options", ["", "SHARDS 3 REPLICAS 1"])
def test_session_search_waits_for_the_writes_of_its_token(options):
    cluster, _ = cluster_with_index(f"KEYSPACE CREATE o {options}")
    writer, reader = Client(cluster, 1), Client(cluster, 2)
    assert reader("COMITY.CONSISTENCY session") == OK
    for number in range(4):
        write_documents(writer, [number])
        assert reader(["COMITY.SESSION", writer("COMITY.SESSION")]) == OK
        assert found(reader) == keys(range(number + 1))


def test_unavailable_shard_fails_searches_and_dd_deletes_nothing():
    cluster, _ = cluster_with_index(
        "KEYSPACE CREATE o SHARDS 3 REPLICAS 1", documents=9, bounds=SHORT_DEADLINE
    )
    lost = next(node for node in nodes_of(cluster) if node != cluster.elect())
    cluster.kill(lost)
    client = Client(cluster, cluster.elect())
    for command in ("FT.SEARCH i *", "FT.INFO i", "FT.DROPINDEX i DD"):
        assert client(command).startswith("CLUSTERDOWN")
    cluster.start(lost)
    cluster.run(1500)
    assert (found(client), cluster.events(client.node)) == (keys(range(9)), ())


def test_search_waits_while_a_shard_is_indexing_and_then_reports_the_progress(monkeypatch):
    _, client = cluster_with_index(nodes=1, documents=3, bounds=SHORT_DEADLINE)
    with monkeypatch.context() as patch:
        patch.setattr(ShardIndex, "is_complete", False)
        patch.setattr(ShardIndex, "progress", 0.25)
        patch.setattr(StateMachine, "is_indexing", False)
        for command in ("FT.SEARCH i *", "FT.DROPINDEX i DD"):
            assert client(command).startswith("TRYAGAIN index 'i' is still being built, and has 25 %")
        info = client("FT.INFO i")
        assert float(info[info.index(b"percent_indexed") + 1]) == 0.25
        assert client.pipeline("FT.SEARCH i * LIMIT 0 0", within_ms=200) == []
    assert client.receive() == [[3]]


@pytest.mark.parametrize("obstacle", ["indexing", "locks", "lease", "shard"])
def test_timeout_ends_every_wait(obstacle, monkeypatch):
    cluster, _ = cluster_with_index("KEYSPACE CREATE o REPLICAS 1", documents=3)
    (holder,) = nodes_of(cluster)
    node = next(each for each in cluster.hosts if each not in (holder, cluster.elect()))
    if obstacle == "indexing":
        monkeypatch.setattr(ShardIndex, "is_complete", False)
        monkeypatch.setattr(StateMachine, "is_indexing", False)
    elif obstacle == "locks":
        monkeypatch.setattr("comity.store.search.shard_search.locking", lambda *_: [(1, 1, 1)])
    elif obstacle == "lease":
        isolate(cluster, node)
    else:
        monkeypatch.setattr("comity.node.search.runner.submit", lambda *_: b"")
    cluster.run(50)
    clients = [Client(cluster, node) for _ in range(4)]
    for client, timeout_ms in zip(clients, (100, 200, 0, 2**63 - 1), strict=True):
        client.send(f"FT.SEARCH i * LIMIT 0 0 TIMEOUT {timeout_ms}")
    for client in clients[:2]:
        assert client.receive(within_ms=80) == []
        assert client.receive(within_ms=30)[0].startswith("ERR Timeout limit was reached")
    assert b"search_total_active_queries:2\r\n" in clients[0]("INFO search")
    monkeypatch.undo()
    if obstacle in ("indexing", "locks"):
        assert [client.receive() for client in clients[2:]] == [[[3]]] * 2
        assert clients[0]("FT.SEARCH i * LIMIT 0 0 TIMEOUT 100") == [3]


def test_timeout_cancels_a_long_search():
    cluster, client = cluster_with_index(nodes=1, documents=3000)
    tasks = []

    def hold_tasks(_, turn):
        tasks.extend(turn.tasks)
        turn.tasks = ()

    cluster.turned = hold_tasks
    assert client("FT.SEARCH i -@t:{x} SORTBY t LIMIT 0 3000 TIMEOUT 20").startswith("ERR Timeout limit")
    ((number, work),) = tasks
    with patch.object(shard_search, "encode_reply") as encode_reply:
        work()
    encode_reply.assert_not_called()
    cluster.hosts[1].on_task_done(number)
    assert client("PING") == b"PONG"


CHANGES = {
    "split": (["KEYSPACE CREATE o"], "KEYSPACE ALTER o SHARDS 3"),
    "merge": (["KEYSPACE CREATE o SHARDS 3 REPLICAS 1"], "KEYSPACE ALTER o SHARDS 1"),
    "range-split": (["KEYSPACE CREATE o PARTITION range"], "KEYSPACE ALTER o SHARDS 3"),
    "mode": (["KEYSPACE CREATE o"], "KEYSPACE ALTER o REPLICATION chain"),
    "default": ([], "KEYSPACE ALTER default SHARDS 2"),
    "create": ([], "KEYSPACE CREATE o SHARDS 2"),
    "create-from-shards": (["KEYSPACE ALTER default SHARDS 2 REPLICAS 1"], "KEYSPACE CREATE o"),
    "keep": (["KEYSPACE CREATE o"], "KEYSPACE DROP o KEEP"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_no_key_is_missing_or_repeated_during_a_migration(change):
    setup, command = CHANGES[change]
    cluster, client = cluster_with_index(
        *setup, documents=20, create="FT.CREATE i PREFIX 1 o SCHEMA n NUMERIC"
    )
    finish_migrations(cluster)
    write_documents(client, [-1], "other")
    searchers = [Client(cluster, node) for node in (1, 2, 3)]
    assert searchers[2]("COMITY.CONSISTENCY session") == OK
    expected, admin, number = ["other-1", *keys(range(20))], Client(cluster), 20
    admin.send(command)
    while number < 24 or (cluster.hosts[1].metadata_group.catalogue.migrations and number < 200):
        write_documents(searchers[2], [number])
        expected, number = [*expected, f"o:{number}"], number + 1
        assert found(searchers[number % 3]) == expected
    assert admin.receive() == [OK]
    finish_migrations(cluster)
    assert [found(searcher) for searcher in searchers] == [expected] * 3


def test_migration_copies_nothing_until_its_targets_have_the_index(monkeypatch):
    cluster, client = cluster_with_index("KEYSPACE CREATE o", nodes=1, documents=3)
    with monkeypatch.context() as patch:
        patch.setattr(IndexActivation, "_command", lambda *_: [CONFIGURE, b"0", b"malformed"])
        assert client("KEYSPACE ALTER o SHARDS 2") == OK
        host = cluster.hosts[1]
        targets = host.metadata_group.catalogue.migrations["o"].targets
        assert [host.router.replicas[number].count_keys()[0] for number in targets] == [0, 0]
    finish_migrations(cluster)
    assert found(client) == keys(range(3))


def test_migration_ends_although_indexing_a_part_of_each_batch_spends_the_budget(monkeypatch):
    cluster, client = cluster_with_index("KEYSPACE CREATE o SHARDS 2", nodes=1, documents=120)
    monkeypatch.setattr("comity.store.search.upkeep.DOCUMENT_VISITS", 1_000_000)
    assert client("KEYSPACE ALTER o SHARDS 1") == OK
    finish_migrations(cluster)
    assert found(client) == keys(range(120))


def test_shard_that_has_lost_its_index_gets_it_again():
    cluster, client = cluster_with_index(nodes=1, documents=3)
    assert found(client) == keys(range(3))
    host = cluster.hosts[1]
    submit(host.default, [configure_command(host.default.machine.search_version, [])], None)
    cluster.turn(1)
    assert (indexed_groups(cluster), found(client)) == ([], keys(range(3)))


def test_node_that_has_missed_a_migration_returns_no_partial_result():
    cluster = started(3, RecordingCluster)
    holder = cluster.elect()
    client, stale = Client(cluster, holder), holder % 3 + 1
    assert client(f"KEYSPACE ALTER default SHARDS 2 REPLICAS 1 NODES {holder}") == OK
    finish_migrations(cluster)
    assert client("FT.CREATE i SCHEMA n NUMERIC") == OK
    write_documents(client, range(9))
    reconciler = cluster.hosts[stale].reconciler
    reconciler.adopt_catalogue = lambda: None
    assert client(f"KEYSPACE CREATE o REPLICAS 1 NODES {holder}") == OK
    run_until(cluster, lambda: client("DBSIZE") == 9)
    searcher = Client(cluster, stale)
    assert searcher.pipeline("FT.SEARCH i * LIMIT 0 0", within_ms=100) == []
    del reconciler.adopt_catalogue
    assert searcher.receive() == [[9]]


def test_keys_of_a_dropped_keyspace_leave_the_index_and_default_takes_its_prefix_back():
    cluster, client = cluster_with_index("KEYSPACE CREATE o", nodes=1, documents=3)
    assert client("KEYSPACE DROP o DELETE") == OK
    write_documents(client, [7])
    finish_migrations(cluster)
    assert (found(client), indexed_groups(cluster)) == (["o:7"], ["default"])


def test_shard_that_was_down_during_the_drop_loses_the_index():
    cluster, _ = cluster_with_index("KEYSPACE CREATE o REPLICAS 1", documents=3)
    cluster.kill(holder := nodes_of(cluster)[0])
    assert Client(cluster, cluster.elect())("FT.DROPINDEX i") == OK
    cluster.start(holder)
    run_until(
        cluster, lambda: cluster.hosts[holder].metadata_group.ready and not indexed_groups(cluster, holder)
    )
    assert found(Client(cluster, holder)) == UNKNOWN


def test_search_sees_every_part_of_an_acknowledged_cross_shard_transaction():
    cluster, _ = cluster_with_index("KEYSPACE CREATE o SHARDS 3 REPLICAS 1")
    client = Client(cluster)
    for level in ("linearizable", "session"):
        for number in range(3):
            writes = [f"HSET o:{key} n {key} t {level}{number}" for key in range(6)]
            search = f"COMITY.AT {level} FT.SEARCH i @t:{{{level}{number}}} LIMIT 0 0"
            assert client.pipeline("MULTI", *writes, "EXEC", search)[-1] == [6]


def test_search_ends_under_a_steady_stream_of_cross_shard_transactions():
    cluster, client = cluster_with_index("KEYSPACE CREATE o SHARDS 3")
    writer, written = Client(cluster), []
    for number in range(25):
        writer.send("MULTI", *[f"HSET o:{number}x{key} n 1" for key in range(16)], "EXEC")
        if number == 3:
            client.send("FT.SEARCH i * LIMIT 0 0")
        cluster.run(1)
        written += parse_replies(cluster.received(1, writer.connection), error=str)
    assert written.count([1] * 16) == 25
    ((total,),) = parse_replies(cluster.received(1, client.connection), error=str)
    assert total in range(3 * 16, 25 * 16, 16)


def test_long_search_leaves_the_event_loop_of_a_remote_shard():
    cluster = started(3, RecordingCluster)
    client = Client(cluster)
    assert client("KEYSPACE CREATE o REPLICAS 1") == client(CREATE) == OK
    write_documents(client, range(3000))
    tasks = []
    cluster.turned = lambda node, turn: tasks.extend([node] * len(turn.tasks))
    (holder,) = nodes_of(cluster)
    for node in (holder, holder % 3 + 1):
        assert len(Client(cluster, node)("FT.SEARCH i -@t:{x} SORTBY t LIMIT 0 3000")) == 6001
    assert tasks == [holder] * 2
