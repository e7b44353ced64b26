"""A search, and an aggregation without a cursor, read all their shards at one instant."""

import pytest
from tests.support.loops import Loop, run
from tests.support.memory_client import OK, Client
from tests.support.searching import cluster_with_index

from comity.node.search.runner import Runner
from comity.store.state import search_snapshots

pytestmark = pytest.mark.slow
TOTAL = "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS total"
ALL = "FT.SEARCH i * RETURN 1 n LIMIT 0 100"
LAYOUTS = ["SHARDS 1", "SHARDS 3", "SHARDS 3 REPLICAS 1", "SHARDS 2 REPLICAS 2"]
ACCOUNTS = 12


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr("comity.store.search.aggregation.feed.FIRST_ROWS", 2)


def bank(layout, accounts=ACCOUNTS):
    cluster, client = cluster_with_index(f"KEYSPACE CREATE o {layout}")
    client.pipeline(*[f"HSET o:{number:02} n 0" for number in range(accounts)])
    return cluster, client


def balances(reply):
    return [int(fields[1]) for _, fields in sorted(zip(reply[1::2], reply[2::2], strict=True))]


def snapshots(cluster):
    replicas = [each for host in cluster.hosts.values() for each in host.router.log_replicas()]
    return sum(len(each.machine.context.search_indexes.snapshots) for each in replicas)


def transfer(number):
    changes = [f"HINCRBY o:{key:02} n {1 if key % 2 else -1}" for key in range(ACCOUNTS)]
    return ["MULTI", *changes, "EXEC"]


@pytest.mark.ci_cases("SHARDS 3 REPLICAS 1", "SHARDS 2 REPLICAS 2")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_queries_see_whole_transactions_and_neither_they_nor_the_writers_starve(layout):
    cluster, _ = bank(layout)
    writers = [Loop(cluster, node, transfer) for node in (1, 2, 3)]
    sums = [Loop(cluster, node, lambda _: [TOTAL]) for node in (1, 2, 3)]
    searches = [Loop(cluster, node, lambda _: [ALL]) for node in (1, 2, 3)]
    run(cluster, [*writers, *sums, *searches], 6)
    assert all(reply == [1, [b"total", b"0"]] for loop in sums for reply in loop.replies)
    seen = [balances(reply) for loop in searches for reply in loop.replies]
    assert all(len(each) == ACCOUNTS and sum(each) == 0 for each in seen)
    assert len({each[1] for each in seen}) > 3
    assert all(isinstance(reply, list) for loop in writers for reply in loop.replies)
    cluster.run(500)
    assert snapshots(cluster) == 0
    assert not any(host.context.script_rejections for host in cluster.hosts.values())


def test_search_of_one_shard_misses_no_transaction_with_another_database():
    cluster, client = bank("SHARDS 1")
    assert client.pipeline("SELECT 1", "SET count 0", "SELECT 0") == [OK] * 3

    def count(key):
        commands = ["MULTI", f"HINCRBY o:{key:02} n 1", "SELECT 1", "INCR count", "SELECT 0", "EXEC"]
        return lambda _: commands

    writers, counts = [Loop(cluster, node, count(node)) for node in (1, 2, 3)], []
    reader = Loop(cluster, 1, lambda _: counts.append(sum(len(each.replies) for each in writers)) or [ALL])
    run(cluster, [*writers, reader], 8)
    totals = [sum(balances(reply)) for reply in reader.replies]
    assert all(total >= acknowledged for total, acknowledged in zip(totals, counts, strict=False))
    assert totals[-1] > totals[0]


def delay_second_shard(monkeypatch, meanwhile):
    """Make the next round of reads skip all shards but the first, until `meanwhile` has run."""
    ask, asked = Runner._ask, []

    def ask_first(self, run, round_, shard):
        if not asked or asked[0] == "all":
            asked.append(shard)
            ask(self, run, round_, shard)

    monkeypatch.setattr(Runner, "_ask", ask_first)

    def proceed():
        meanwhile()
        asked[0] = "all"

    return proceed


@pytest.mark.parametrize("query", [ALL, "FT.AGGREGATE i * LOAD 1 @n"])
def test_query_sees_no_later_write_without_an_earlier_one(query, monkeypatch):
    cluster, client = bank("SHARDS 3", 6)
    writer = Client(cluster, 2)
    proceed = delay_second_shard(monkeypatch, lambda: [writer(f"HSET o:{key:02} n 1") for key in range(6)])
    assert client.pipeline(query, within_ms=20) == []
    proceed()
    (reply,) = client.receive()
    assert [each for each in reply if isinstance(each, list)] == [[b"n", b"1"]] * 6


def test_aggregation_ends_while_documents_keep_expiring():
    cluster, client = bank("SHARDS 3")
    client.pipeline(*[c for n in range(300) for c in (f"HSET o:e{n} n 1", f"PEXPIRE o:e{n} {20 + n}")])
    sums = Loop(cluster, 2, lambda _: [TOTAL])
    cluster.run(20)
    run(cluster, [sums], 2)
    assert 300 > int(sums.replies[0][1][1]) > int(sums.replies[1][1][1]) > 0


def test_weak_aggregation_of_a_remote_shard_sees_whole_transactions():
    cluster, _ = bank("REPLICAS 2")
    sums = [Loop(cluster, node, lambda _: [f"COMITY.AT eventual {TOTAL}"]) for node in (1, 2, 3)]
    cluster.run(50)
    run(cluster, [Loop(cluster, 1, transfer), *sums], 6)
    assert all(reply == [1, [b"total", b"0"]] for loop in sums for reply in loop.replies)


def test_snapshots_and_holds_of_a_failed_node_end_by_themselves(monkeypatch):
    monkeypatch.setattr(search_snapshots, "MAX_IDLE_NS", 1)
    cluster, _ = bank("SHARDS 3")
    node = cluster.elect() % 3 + 1
    loops = [Loop(cluster, node, lambda _: [TOTAL]), Loop(cluster, node, transfer)]
    monkeypatch.setattr(Runner, "_release_snapshot", lambda *_: None)
    run(cluster, loops, 3)
    assert snapshots(cluster)
    cluster.run(5000)
    assert snapshots(cluster) == 0
    cluster.hosts[node].long_scripts.statuses.hold_for_reads(set(cluster.hosts[node].router.replicas))
    cluster.run(5)
    cluster.kill(node)
    cluster.run(3000)
    assert Client(cluster, cluster.elect())("SET o:x y") == OK
