"""A read that needs the log only for the time runs at one node, and sees the time at which it was sent."""

from unittest import mock

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import Client
from tests.support.queue_cluster import GATEWAY, Queues

from comity.node.runtime.errors import NO_QUORUM
from comity.node.runtime.messages import core as messages
from comity.store.machine import trial_reads
from comity.store.state.context import CommandContext
from comity.store.values import rows

pytestmark = pytest.mark.slow

POLL = "XPENDING q:s g IDLE 100 - + 1"
MODES = ["raft", "chain", "primary-backup", "primary-backup OPTION mode async"]


def fill(client, key="q:s", size=2):
    """Create pending entries, and return the time of their delivery."""
    adds = [f"XADD {key} {n} f v" for n in range(1, size + 1)]
    client.pipeline(*adds, f"XGROUP CREATE {key} g 0", f"XREADGROUP GROUP g c STREAMS {key} >")
    group = client(f"XINFO STREAM {key} FULL")[-1][0]
    client.cluster.run(200)
    return group[group.index(b"pending") + 1][0][2]


def read_at_one_node(client, key, *commands):
    """Return the replies, after checking that only one replica has looked up the key."""
    with (
        mock.patch.object(CommandContext, "cell", autospec=True, side_effect=CommandContext.cell) as cell,
        mock.patch.object(CommandContext, "value", autospec=True, side_effect=CommandContext.value) as value,
    ):
        replies = client.pipeline(*commands)
        client.cluster.run(120)
    calls = [call.args for call in cell.call_args_list + value.call_args_list]
    assert len({id(args[0]) for args in calls if args[1] == key and type(args[0]) is CommandContext}) == 1
    return replies


def replica_at(cluster, node):
    return cluster.hosts[node].router.tables[0].route_key(b"q:s")


@pytest.mark.parametrize(("mode", "shards"), [*((mode, 1) for mode in MODES), ("raft", 2)])
def test_one_node_reads_at_the_current_time(mode, shards):
    cluster = Queues(shards, mode)
    began_ms = fill(cluster.admin)
    end_ms = began_ms + 100_000
    cluster.write(f"PEXPIREAT q:s {end_ms};HSET q:h f v;HPEXPIREAT q:h {end_ms} FIELDS 1 f")
    cluster.run(120)
    reads = [
        (b"q:s", [POLL], lambda reply: began_ms + reply[0][2]),
        (
            b"q:s",
            [POLL, "XLEN q:s", POLL, *[f"GET {key}" for key in cluster.keys.values()]],
            lambda reply: began_ms + reply[0][2],
        ),
        (b"q:s", ["XINFO CONSUMERS q:s g"], lambda reply: began_ms + reply[0][5]),
        (b"q:s", ["PTTL q:s"] * 50, lambda reply: end_ms - reply),
        (b"q:h", ["HPTTL q:h FIELDS 500" + " f" * 500], lambda reply: end_ms - reply[0]),
    ]
    for node in cluster.hosts:
        client = Client(cluster, node)
        for key, commands, time_of in reads:
            sent_ms = cluster.wall_ms
            replies = read_at_one_node(client, key, *commands)
            assert len(replies) == len(commands)
            assert sent_ms <= time_of(replies[0]) <= cluster.wall_ms
    assert len({replica_at(cluster, node).machine.digest() for node in (1, 2, 3)}) == 1


def test_one_byzantine_replica_answers_an_ordinary_client():
    cluster = ByzantineCluster(open_=True)
    cluster.run(1500)
    client = Client(cluster)
    fill(client, "vault:s")
    assert read_at_one_node(client, b"vault:s", "XPENDING vault:s g - + 1")[0][0][2] >= 200


@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("node", [2, GATEWAY])
def test_long_poll_between_writes_runs_at_one_node_and_in_order(monkeypatch, node):
    cluster = Queues()
    fill(cluster.admin, size=300)
    monkeypatch.setattr(rows, "STEPS_PER_REPORT", 2)
    monkeypatch.setattr(trial_reads, "LARGE_ELEMENTS", 100)
    client, poll = Client(cluster, node), "XPENDING q:s g - + 300"
    assert len(read_at_one_node(client, b"q:s", "INCR q:n", poll, "INCR q:n")[1]) == 300
    replies = client.pipeline("XACK q:s g 1", poll, "XACK q:s g 2", poll, "XACK q:s g 3")
    assert [reply[0][0] for reply in replies[1::2]] == [b"2-0", b"3-0"]


@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("mode", MODES[:3])
def test_polls_in_flight_outlast_their_leader(mode):
    cluster = Queues(1, mode, deadline_ms=9000)
    began_ms, leader, sent_ms = fill(cluster.admin), cluster.group("q:s").leader, cluster.wall_ms
    cluster.lose_majority()
    clients = [cluster.worker(node, POLL) for node in cluster.hosts.keys() - {leader}]
    cluster.kill(leader)
    cluster.cut.clear()
    for client in clients:
        assert sent_ms <= began_ms + client.receive(within_ms=9000)[0][0][2] <= cluster.wall_ms


def test_polls_share_an_entry_but_not_one_that_left_before_them():
    cluster = Queues()
    fill(cluster.admin)
    leader = cluster.group("q:s").leader
    node = leader % 3 + 1
    metrics = cluster.hosts[node].context.metrics
    logged = metrics.batched_commands
    cluster.withholds = lambda _, peer, group, kind, body: (peer, kind) == (node, messages.KIND_CORE)
    first = cluster.worker(node, POLL)
    assert Client(cluster, leader)("XACK q:s g 1") == 1
    later = [cluster.worker(node, POLL) for _ in range(20)]
    cluster.release()
    assert len(first.receive()[0]) == 1
    assert {client.receive()[0][0][0] for client in later} == {b"2-0"}
    assert metrics.batched_commands == logged + 2


def test_poll_without_a_majority_fails_definitely_and_works_again():
    cluster = Queues()
    fill(cluster.admin)
    client = Client(cluster, cluster.group("q:s").leader)
    cluster.lose_majority()
    assert client(POLL).startswith(NO_QUORUM[1:].split()[0].decode())
    cluster.cut.clear()
    cluster.run(3000)
    assert client(POLL)[0][2] >= 3000


def test_polls_follow_a_stream_that_is_locked_and_migrates():
    cluster = Queues()
    began_ms = fill(cluster.admin, size=40)
    old, writer = cluster.group("q:s"), Client(cluster)
    clients = [Client(cluster, node) for node in cluster.hosts]
    cluster.admin.send("KEYSPACE ALTER q REPLICATION chain")
    for n in range(1, 25):
        sent_ms = cluster.wall_ms
        cluster.withholds = lambda *_: True
        writer.send("MULTI", f"XACK q:s g {n}", "INCR other", "EXEC")
        for client in clients:
            client.send(POLL)
        cluster.run(30)
        cluster.release()
        for client in clients:
            ((place, _, idle_ms, _),) = client.receive()[0]
            assert place in (b"%d-0" % n, b"%d-0" % (n + 1))
            assert sent_ms <= began_ms + idle_ms <= cluster.wall_ms
        assert writer.receive(4)[-1] == [1, n]
    assert cluster.group("q:s") is not old


def test_polls_whose_barriers_miss_a_migration_read_the_new_group():
    cluster = Queues(deadline_ms=9000)
    fill(cluster.admin)
    old = cluster.group("q:s")
    node = old.leader % 3 + 1
    cluster.withholds = lambda sender, _, group, kind, body: (
        kind == messages.KIND_FORWARD and b"PTTL" in bytes(body)
    )
    clients = [cluster.worker(node, POLL) for _ in range(2)]
    writer = Client(cluster, old.leader)
    writer.send("XACK q:s g 1", "KEYSPACE ALTER q REPLICATION chain")
    cluster.run(1000)
    cluster.release()
    assert [client.receive()[0][0][0] for client in clients] == [b"2-0"] * 2
    assert writer.receive(2) == [1, b"OK"]
    assert cluster.group("q:s") is not old
