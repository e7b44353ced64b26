"""The commands of a pipeline take effect in order in a leaderless shard, at a replica and through a proxy."""

import random

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_client import Client
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.formats import resp
from comity.version import ALLOW_ANY_ORDER, TOOL_LIBRARY

OK = b"+OK\r\n"
ENGINE = "engine URL simulated://engine"
KEYS = [f"k:{number}" for number in range(300)]
WRITES = [f"SET {key} v" for key in KEYS]


def cluster_with(mode: str, cluster: Cluster | None = None) -> Cluster:
    cluster = cluster or settled_cluster(Cluster(3))
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", *mode.split(), "REPLICAS", 2, "NODES", "1,2")
    assert cluster.call(1, args, within_ms=3000) == OK
    cluster.run(1000)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["quorum", "paxos", "gossip", ENGINE])
@pytest.mark.usefixtures("state_checks")
def test_pipeline_replies_as_if_its_commands_were_sent_one_by_one(mode: str) -> None:
    cluster, draw = cluster_with(mode), random.Random(1)
    for level in cluster.hosts[1].router.by_name[b"k"].guarantees.levels:
        for node in (1, 3):
            commands, expected, values = [("COMITY.CONSISTENCY", level)], OK, {}
            for step in range(40):
                key = f"k:{level}{node}{draw.randrange(2)}"
                if draw.randrange(2):
                    commands.append(("SET", key, step))
                    values[key] = resp.bulk(b"%d" % step)
                    expected += OK
                else:
                    commands.append(("GET", key))
                    expected += values.get(key, b"$-1\r\n")
            connection = cluster.connect(node)
            cluster.send(node, connection, *commands)
            cluster.run(300)
            assert cluster.received(node, connection) == expected, (level, node)


@pytest.mark.slow
@pytest.mark.parametrize("node", [1, 3])
@pytest.mark.parametrize(
    ("mode", "level", "started"),
    [("quorum", "linearizable", 1), ("paxos", "linearizable", 2), ("quorum", "eventual", 2)],
)
def test_write_waits_for_earlier_keys_unless_eventual(mode: str, level: str, started: int, node: int) -> None:
    cluster = cluster_with(mode)
    cluster.cut = {(1, 2), (2, 1)}
    connection = cluster.connect(node)
    writes = ("SET", "k:value", "draft"), ("SET", "k:value", "final"), ("SET", "k:pointer", 1)
    cluster.send(node, connection, ("COMITY.CONSISTENCY", level), *writes)
    assert sum(len(cluster.hosts[each].router.by_name[b"k"].core_callbacks) for each in (1, 2)) == started
    cluster.cut.clear()
    cluster.run(3000)
    assert cluster.received(node, connection) == OK * 4


@pytest.mark.slow
def test_eventual_gossip_read_stays_behind_a_write_that_waits_for_its_session() -> None:
    cluster = cluster_with("gossip")
    cluster.cut = {(1, 2), (2, 1)}
    first, second = cluster.connect(1), cluster.connect(2)
    cluster.send(1, first, ("SET", "k:a", 1), ("COMITY.SESSION",))
    cluster.run(10)
    resume = ("COMITY.SESSION", cluster.received(1, first).split()[-1])
    cluster.send(2, second, resume, ("COMITY.CONSISTENCY", "eventual"), ("SET", "k:a", 2), ("GET", "k:a"))
    cluster.cut.clear()
    cluster.run(3000)
    assert cluster.received(2, second) == OK * 3 + resp.bulk(b"2")


@pytest.mark.slow
@pytest.mark.parametrize("has_transactions", [True, False])
def test_engine_writes_no_key_before_the_previous_one(has_transactions: bool) -> None:
    cluster, calls = settled_cluster(Cluster(3)), []
    if not has_transactions:
        cluster.foreign.abilities = cluster.foreign.abilities._replace(transaction_rows=0, collection_bytes=0)
    cluster_with(ENGINE, cluster)
    writer, reader, call_backend = Client(cluster), Client(cluster, 2), cluster.call_backend
    assert writer("GET k:0") is None
    cluster.call_backend = lambda node, call: calls.append(call) if node == 1 else call_backend(node, call)
    writer.send("SET k:0 v NX", "SET k:1 v")
    seen = set()
    while calls:
        call_backend(1, calls.pop())
        cluster.turn(1)
        seen.add(tuple(reader.pipeline("EXISTS k:0", "EXISTS k:1")))
    assert seen == ({(0, 0), (1, 1)} if has_transactions else {(0, 0), (1, 0), (1, 1)})


def with_distant_replica(mode: str) -> Cluster:
    """Return a cluster in which a write takes 40 ms, so that `WRITES` outlast the request deadline."""
    cluster = DelayedCluster(3)
    cluster.elect()
    cluster.run(500)
    cluster_with(mode, cluster)
    cluster.distant, cluster.one_way_ms = (2,), 10
    return cluster


@pytest.mark.slow
@pytest.mark.ci_cases("paxos-3")
@pytest.mark.parametrize(("mode", "node"), [("quorum", 1), ("paxos", 3), ("paxos SHARDS 2", 1)])
def test_long_pipeline_succeeds_without_a_long_silence(mode: str, node: int) -> None:
    client, replies = Client(with_distant_replica(mode), node), []
    client.send(*WRITES)
    while len(replies) < len(WRITES) and (more := client.receive(within_ms=2000)):
        replies += more
    assert replies == [b"OK"] * len(WRITES)


@pytest.mark.slow
@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("node", [1, 3])
def test_only_multi_key_commands_and_clients_that_ask_do_not_wait_for_each_key(node: int) -> None:
    client = Client(with_distant_replica("paxos SHARDS 2"), node)
    assert client.pipeline(["EXISTS", *KEYS], within_ms=200) == [0]
    client(f"CLIENT SETINFO LIB-NAME {TOOL_LIBRARY}")
    early = client.pipeline(*WRITES[:20], within_ms=100)
    assert len(early) < 20
    assert early + client.receive(20 - len(early)) == [b"OK"] * 20
    assert client(ALLOW_ANY_ORDER) == b"OK"
    assert client.pipeline(*WRITES, within_ms=200) == [b"OK"] * len(WRITES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "node", "deadlines"),
    [("paxos", 1, 1), ("paxos", 3, 1), ("raft SHARDS 4", 1, 1), ("quorum SHARDS 2", 1, 2)],
)
def test_long_pipeline_waits_at_most_once_for_each_shard_without_a_quorum(
    mode: str, node: int, deadlines: int
) -> None:
    cluster = cluster_with(mode)
    cluster.cut = {(1, 2), (2, 1)}
    replies = Client(cluster, node).pipeline(*WRITES, within_ms=6000 * deadlines)
    assert [reply.split()[0] for reply in replies] == ["CLUSTERDOWN"] * len(WRITES)


@pytest.mark.slow
def test_ordered_pipelines_of_several_clients_run_side_by_side() -> None:
    cluster = with_distant_replica("quorum")
    clients = [Client(cluster) for _ in range(20)]
    for number, client in enumerate(clients):
        client.send(*(f"SET {key}.{number} v" for key in KEYS[:128]))
    cluster.run(128 * 40 + 200)
    assert {cluster.received(1, client.connection) for client in clients} == {OK * 128}
