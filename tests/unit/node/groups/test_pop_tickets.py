"""A connected worker gets the job that it has popped, whatever its node misses meanwhile."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import encode

from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages import core as messages
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.units import MILLISECOND_NS

SHORT_LOG = NodeLimits(
    backlog_bytes=1, log_bytes=1 << 14, segment_bytes=1 << 12, flush_interval_ns=MILLISECOND_NS
)
SMALL_TABLE = StoreLimits(replicated=ReplicatedLimits(clients=2, clients_answer_bytes=3000))
MEMBER, GATEWAY = 3, 4


def queue_cluster(mode):
    cluster = started(4, bounds=SHORT_LOG, limits=SMALL_TABLE)
    options = "OPTION keep_log_bytes 1000 OPTION max_log_bytes 1000"
    assert Client(cluster)(f"KEYSPACE CREATE q REPLICATION {mode} REPLICAS 3 NODES 1,2,3 {options}") == OK
    return cluster


def machine_of(cluster, node):
    return cluster.hosts[node].router.tables[0].route_key(b"q:l").machine


def cut_off_at_pop(cluster, node):
    """Let a node hear nothing more once it has sent a pop."""

    def turned(sender, turn):
        for _, envelopes in turn.frames if sender == node else ():
            for _, kind, body in envelopes:
                if kind in (messages.KIND_FORWARD, messages.KIND_RELAY) and b"BLPOP" in bytes(body):
                    cluster.cut |= {(peer, node) for peer in cluster.hosts}

    cluster.turned = turned


def reconnect_after_others_forget(cluster, node):
    """Overflow the log and the session table, and restart the other replicas."""
    del cluster.turned
    cluster.cut |= {(node, peer) for peer in cluster.hosts}
    generation, writer = machine_of(cluster, MEMBER).stats()["generation"], Client(cluster)
    for number in range(40):
        assert writer(f"CLIENT ONCE c{number} 1 SET q:k " + "v" * 1000) == OK
    for other in (2, 1):
        cluster.kill(other)
        cluster.start(other)
        cluster.run(4000)
    cluster.cut = set()
    cluster.run(4000)
    assert node == GATEWAY or machine_of(cluster, MEMBER).stats()["generation"] > generation


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("node", [MEMBER, GATEWAY])
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_pop_that_commits_while_its_node_is_cut_off_returns_its_job(mode, node):
    cluster = queue_cluster(mode)
    worker = Client(cluster, node)
    assert worker("RPUSH q:l a b") == 2
    cut_off_at_pop(cluster, node)
    worker.send("BLPOP q:l 0")
    assert worker.receive(within_ms=20) == []
    reconnect_after_others_forget(cluster, node)
    assert worker.receive() == [[b"q:l", b"a"]]
    assert worker("LRANGE q:l 0 -1") == [b"b"]


@pytest.mark.slow
@pytest.mark.ci_cases("4-SHARDS 2-True", "3-REPLICATION chain-True", "3-NODES 1,2,4-False")
@pytest.mark.parametrize(
    ("node", "change", "commits"),
    [
        (MEMBER, "SHARDS 2", True),
        (GATEWAY, "SHARDS 2", True),
        (MEMBER, "REPLICATION chain", True),
        (MEMBER, "NODES 1,2,4", True),
        (MEMBER, "NODES 1,2,4", False),
    ],
)
def test_pop_returns_its_job_although_its_node_has_missed_a_move(node, change, commits):
    cluster = queue_cluster("raft")
    worker = Client(cluster, node)
    assert worker("RPUSH q:l a b") == 2
    outgoing = {(node, peer) for peer in cluster.hosts}
    cluster.cut |= set() if commits else outgoing
    cut_off_at_pop(cluster, node)
    worker.send("BLPOP q:l 0")
    assert worker.receive(within_ms=20) == []
    del cluster.turned
    cluster.cut |= outgoing
    assert Client(cluster)(f"KEYSPACE ALTER q {change}") == OK
    cluster.run(20_000)
    cluster.cut = set()
    assert worker.receive(within_ms=15_000) == [[b"q:l", b"a"]]
    assert worker("LRANGE q:l 0 -1") == [b"b"]


@pytest.mark.slow
def test_pop_that_the_log_rejected_before_a_snapshot_is_repeated():
    cluster = queue_cluster("raft")
    worker = Client(cluster, MEMBER)
    assert worker("RPUSH q:l a b") == 2
    for node in (1, 2, 3):  # As if a lock had rejected an earlier batch.
        machine_of(cluster, node)._origins.rows[MEMBER].rejected_batches += 1
    cut_off_at_pop(cluster, MEMBER)
    worker.send("BLPOP q:l 0")
    assert worker.receive(within_ms=20) == []
    assert Client(cluster)("LLEN q:l") == 2
    reconnect_after_others_forget(cluster, MEMBER)
    assert worker.receive() == [[b"q:l", b"a"]]
    assert worker("LRANGE q:l 0 -1") == [b"b"]


def test_pops_whose_replies_exceed_their_room_all_get_jobs():
    cluster = started(limits=SMALL_TABLE)
    workers, jobs = [Client(cluster, 2) for _ in range(12)], [b"%2000d" % number for number in range(12)]
    for worker in workers:
        worker.send("BLPOP q:l 0")
    cluster.run(20)
    assert Client(cluster)(["RPUSH", "q:l", *jobs]) == 12
    assert sorted(worker.receive()[0][1] for worker in workers) == jobs
    assert 0 < machine_of(cluster, 1).stats()["client_answer_bytes"] < 6000


def test_pop_replaces_an_evicted_channel():
    cluster = started(1, limits=SMALL_TABLE)
    worker = Client(cluster)
    assert worker.pipeline("RPUSH q:l a b", "BLPOP q:l 0") == [2, [b"q:l", b"a"]]
    channels = machine_of(cluster, 1).context.clients.channels.sizes
    assert channels
    cluster.wall_ms += 400_000
    cluster.now_ns += 400_000 * MILLISECOND_NS
    assert worker.pipeline("CLIENT ONCE a 1 INCR n", "CLIENT ONCE b 1 INCR n") == [1, 2]
    assert not channels
    assert worker("BLPOP q:l 0.001") == [b"q:l", b"b"]


@pytest.mark.slow
@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("node", [MEMBER, GATEWAY])
def test_large_job_of_a_worker_that_has_left_does_not_block_later_pops(node):
    cluster = queue_cluster("raft")
    worker = Client(cluster, node)
    assert worker(["RPUSH", "q:l", "a" * 4000, "b"]) == 2
    cut_off_at_pop(cluster, node)
    worker.send("BLPOP q:l 0")
    assert worker.receive(within_ms=20) == []
    del cluster.turned
    cluster.hosts[node].client_input.on_disconnect(worker.connection)
    cluster.run(7000)
    cluster.cut = set()
    cluster.run(2000)
    assert Client(cluster, node)("BLPOP q:l 1") == [b"q:l", b"b"]


def pop_in_one_batch(cluster, node, count):
    """Return workers that have sent their pops together, with another client's write after each."""
    return send_together(cluster, node, *[["BLPOP q:l 0"], ["INCR q:n"]] * count)[::2]


def test_pops_of_one_batch_share_one_channel_and_reuse_it():
    cluster = started(1)
    Client(cluster).pipeline("RPUSH q:l x", "BLPOP q:l 0")
    for _ in range(2):
        assert Client(cluster)("RPUSH q:l a b c") == 3
        assert [each.receive()[0][1] for each in pop_in_one_batch(cluster, 1, 3)] == [b"a", b"b", b"c"]
    assert Client(cluster)("GET q:n") == b"6"
    assert len(machine_of(cluster, 1).context.clients.channels.sizes) == 1


@pytest.mark.slow
@pytest.mark.parametrize("moves", [False, True])
def test_pops_that_share_a_ticket_each_recover_their_own_job_although_one_has_left(moves):
    cluster = queue_cluster("raft")
    Client(cluster, MEMBER).pipeline("RPUSH q:l x a b c d", "BLPOP q:l 0")
    cut_off_at_pop(cluster, MEMBER)
    first, *workers = pop_in_one_batch(cluster, MEMBER, 3)
    assert first.receive(within_ms=20) == []
    assert len(machine_of(cluster, 1).context.clients.channels.sizes) == 1
    cluster.hosts[MEMBER].client_input.on_disconnect(first.connection)
    if moves:
        del cluster.turned
        cluster.cut |= {(MEMBER, peer) for peer in cluster.hosts}
        assert Client(cluster)("KEYSPACE ALTER q SHARDS 2") == OK
        cluster.run(20_000)
        cluster.cut = set()
    else:
        reconnect_after_others_forget(cluster, MEMBER)
    assert [each.receive(within_ms=15_000)[0][1] for each in workers] == [b"b", b"c"]
    assert workers[0]("LRANGE q:l 0 -1") == [b"d"]


def send_together(cluster, node, *pipelines):
    clients = [Client(cluster, node) for _ in pipelines]
    for client, commands in zip(clients, pipelines, strict=True):
        data = b"".join(encode(command.split()) for command in commands)
        cluster.hosts[node].client_input.on_data(client.connection, data)
    cluster.turn(node)
    return clients


@pytest.mark.parametrize("is_skipped", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_pops_of_one_batch_get_jobs_that_are_too_large_for_one_ticket(monkeypatch, is_skipped):
    monkeypatch.setattr("comity.store.machine.ticket_records.max_recorded_bytes", lambda _: 75_000)
    cluster = queue_cluster("raft") if is_skipped else started()
    jobs = [letter * 40_000 for letter in "abc"]
    Client(cluster, MEMBER).pipeline("RPUSH q:l x y", "BLPOP q:l 0")
    if is_skipped:
        cut_off_at_pop(cluster, MEMBER)
    _, *workers = send_together(cluster, MEMBER, ["LPUSH q:l " + " ".join(jobs)], *[["BLPOP q:l 0"]] * 3)
    if is_skipped:
        cluster.run(20)
        reconnect_after_others_forget(cluster, MEMBER)
    assert [each.receive()[0] for each in workers] == [[b"q:l", job.encode()] for job in reversed(jobs)]
    assert workers[0]("LRANGE q:l 0 -1") == [b"y"]


def test_pop_does_not_overtake_a_write_of_its_own_connection():
    cluster = started(1)
    Client(cluster).pipeline("RPUSH l x a b", "BLPOP l 0")
    _, second = send_together(cluster, 1, ["BLPOP l 0"], ["LPUSH l c", "BLPOP l 0"])
    assert second.receive(2) == [2, [b"l", b"c"]]
