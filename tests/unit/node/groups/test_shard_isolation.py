"""The clients of a healthy shard do not notice that another shard, or one replica, is unavailable."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.uploads import Uploader, feed

from comity.node.runtime.config import NodeLimits
from comity.replica.members import TransferLeadership

pytestmark = pytest.mark.slow

INCR = "return(redis.call('INCR',KEYS[1]))"


def cluster_with_keyspace(options, nodes=3, **cluster_options):
    cluster = started(nodes, **cluster_options)
    cluster.run(1500)
    assert Client(cluster).pipeline("CONFIG SET comity-balance no", f"KEYSPACE CREATE k {options}") == [
        OK,
        OK,
    ]
    cluster.run(1500)
    return cluster


def isolate(cluster, node, others):
    cluster.cut = {link for other in others for link in ((node, other), (other, node))}


@pytest.mark.parametrize(
    "steps",
    [
        "MULTI;INCR own;EXEC;MULTI;INCR k:a;EXEC",
        "MULTI;INCR own;EXEC;INCR k:a",
        "MULTI;INCR own;EXEC;MULTI;INCR shared;INCR k:a;EXEC",
        f"EVAL {INCR} 1 own;EVAL {INCR} 1 k:a",
    ],
)
def test_pipeline_that_also_uses_a_hung_shard_locks_no_key_of_a_healthy_one(steps):
    cluster = cluster_with_keyspace("REPLICAS 1 NODES 3")
    isolate(cluster, 3, (1, 2))
    cluster.run(3000)
    Client(cluster).send(*steps.split(";") * 3)
    cluster.run(200)
    assert Client(cluster, 2)("INCR own", within_ms=200) == 2


def test_pipeline_locks_no_shard_that_only_one_of_its_scripts_turns_out_to_use():
    cluster = cluster_with_keyspace("REPLICAS 1 NODES 1")
    creations = ("KEYSPACE CREATE j REPLICAS 1 NODES 1", "KEYSPACE CREATE hung REPLICAS 2 NODES 1,3")
    assert Client(cluster).pipeline(*creations) == [OK, OK]
    cluster.run(1500)
    isolate(cluster, 3, (1, 2))
    both = "return(redis.call('INCR',KEYS[1])+redis.call('INCR',KEYS[2]))"
    wider = f"EVAL redis.call('INCR','hung:a'){both} 2 j:a k:a"
    Client(cluster).send(f"EVAL {both} 2 j:own k:own", wider, wider)
    cluster.run(200)
    assert Client(cluster, 2)("INCR k:own", within_ms=200) == 2


@pytest.mark.parametrize("is_once", [False, True])
def test_large_writes_for_hung_shards_slow_only_their_own_senders(is_once):
    bounds, value = NodeLimits(waiting_bytes=32 << 20, batch_bytes=64 << 10), b"x" * (512 << 10)
    cluster = cluster_with_keyspace("SHARDS 2 REPLICAS 1 NODES 3", bounds=bounds)
    assert Client(cluster)("CONFIG SET comity-outage wait") == OK
    isolate(cluster, 3, (1, 2))
    cluster.run(3000)
    hung = [
        Uploader(cluster).upload(*("CLIENT", "ONCE", f"c{n}", 1) * is_once, "SET", f"k:{n}", value)
        for n in range(30)
    ]
    early = Uploader(cluster).upload("SET", "early", value)
    feed(cluster, [*hung, early], 700)
    assert early.receive(within_ms=2) == [OK]
    late = Uploader(cluster).upload("SET", "late", value)
    feed(cluster, [*hung, late], 20)
    assert late.receive(within_ms=2) == [OK]
    slowed = [each for each in hung if each.unread]
    assert len(slowed) >= 20

    cluster.cut = set()
    feed(cluster, hung, 3500)
    assert [each.receive(within_ms=2) for each in slowed] == [[OK]] * len(slowed)


PROXY = 4


def cut_off_replica(mode):
    """Cut the replica that `PROXY` prefers off from the other two. Return the cluster and one of those."""
    cluster = cluster_with_keyspace(f"REPLICATION {mode} REPLICAS 3 NODES 1,2,3", nodes=4)
    assert Client(cluster, PROXY)("SET k:a 1") == OK
    victim = cluster.hosts[PROXY].router.by_name[b"k"].preferred_leader
    others = sorted({1, 2, 3} - {victim})
    isolate(cluster, victim, others)
    return cluster, others[0]


def test_requests_in_flight_leave_a_replica_that_is_cut_off():
    cluster, _ = cut_off_replica("raft")
    requests = {
        "GET k:a": [b"1"],
        "INCR k:b": [1],
        f"EVAL {INCR} 1 k:c": [1],
        "MULTI;INCR k:d;EXEC": [OK, b"QUEUED", [1]],
    }
    clients = {text: Client(cluster, PROXY) for text in requests}
    for text, client in clients.items():
        client.send(*text.split(";"))
    cluster.run(4900)
    assert {text: client.receive(within_ms=2) for text, client in clients.items()} == requests


@pytest.mark.ci_cases("raft", "quorum")
@pytest.mark.parametrize("mode", ["raft", "paxos", "quorum"])
def test_new_requests_avoid_a_replica_that_is_cut_off(mode):
    cluster, _ = cut_off_replica(mode)
    for number in range(2):
        cluster.run(4000)
        for client in [Client(cluster, PROXY) for _ in range(3)]:
            assert client.pipeline(f"SET k:a {number}", "GET k:a", within_ms=200) == [OK, b"%d" % number]


def test_blocked_client_and_subscriber_outlast_a_replica_that_is_cut_off():
    cluster, working = cut_off_replica("raft")
    cut, cluster.cut = cluster.cut, set()
    worker, subscriber, producer = Client(cluster, PROXY), Client(cluster, PROXY), Client(cluster, working)
    assert producer("CONFIG SET notify-keyspace-events El") == OK
    subscriber("SUBSCRIBE __keyevent@0__:rpush")
    worker.send("BLPOP k:jobs 0")
    cluster.run(500)
    cluster.cut = cut
    cluster.run(4000)
    assert producer("RPUSH k:jobs job") == 1
    assert worker.receive(within_ms=200) == [[b"k:jobs", b"job"]]
    assert subscriber.receive(within_ms=200) == [[b"message", b"__keyevent@0__:rpush", b"k:jobs"]]


def with_cut_links(mode, links):
    """Return a cluster whose controller, `PROXY`, reaches all nodes. `12` cuts the link from node 1 to 2."""
    cluster = cluster_with_keyspace(f"REPLICATION {mode} REPLICAS 3 NODES 1,2,3", nodes=4)
    leader = cluster.hosts[PROXY].default.core.leader
    cluster.hosts[leader].default.administer(TransferLeadership(PROXY), lambda *_: None)
    cluster.turn(leader)
    cluster.run(500)
    assert (cluster.hosts[PROXY].default.core.leader, active_replicas(cluster)) == (PROXY, "123")
    cluster.cut = {(int(source), int(target)) for source, target in links.split()}
    return cluster


def active_replicas(cluster):
    return "".join(map(str, cluster.hosts[PROXY].router.by_name[b"k"].replica_nodes))


@pytest.mark.parametrize(
    ("mode", "links", "active"),
    [
        ("chain", "12 21 13 31", "23"),
        ("chain", "23", "12"),
        ("primary-backup", "21 31", "23"),
        ("primary-backup", "12 21", "13"),
        ("primary-backup", "23 32", "123"),
        ("primary-backup OPTION mode async", "12 21 13 31", "123"),
        ("primary-backup OPTION mode async OPTION loss_entries 1", "12 21 13 31", "1"),
    ],
)
def test_replicas_that_hold_up_writes_are_inactive_until_their_links_work(mode, links, active):
    cluster = with_cut_links(mode, links)
    client = Client(cluster, PROXY)
    assert client("INCR k:a", within_ms=4900) == 1
    assert client("INCR k:a", within_ms=4900) == 2
    for _ in range(10):
        cluster.run(200)
        assert active_replicas(cluster) == active
    cluster.cut = set()
    cluster.run(2500)
    assert (sorted(active_replicas(cluster)), client("INCR k:a")) == (["1", "2", "3"], 3)


def test_short_loss_of_a_link_keeps_all_replicas_active():
    cluster = with_cut_links("chain", "12 21")
    cluster.run(2500)
    cluster.cut = set()
    cluster.run(2000)
    assert [fields for _, event, fields in cluster.notes if event == "view"] == []
