"""A client that is blocked on a key in an external backend wakes at once, at any node."""

import pytest
from tests.support.backend_cluster import ENGINE, BackendQueues
from tests.support.memory_client import OK, Client
from tests.support.queue_cluster import GATEWAY, MEMBER

from comity.node.runtime.messages import core as messages
from comity.protocols.engine.contract import Abilities, EngineError

NOTICES = messages.KIND_KEY_SUBSCRIPTION, messages.KIND_KEY_CHANGES
at_other_nodes = pytest.mark.parametrize("node", [MEMBER, GATEWAY], ids=["replica", "gateway"])


@pytest.fixture(scope="module")
def shared():
    return BackendQueues()


@pytest.fixture
def cluster(shared):
    shared.release()
    shared.write("DEL {a} {b} {c}")
    return shared


def has_job(replies):
    return len(replies) == 1 and "b'job'" in str(replies)


@pytest.mark.parametrize("node", [1, MEMBER, GATEWAY], ids=["writer", "replica", "gateway"])
@pytest.mark.parametrize(
    ("command", "write"),
    [
        ("BRPOP {a} {b} 0", "RPUSH {b} job"),
        ("BLMOVE {a} {c} LEFT RIGHT 0", "MULTI;RPUSH {a} job;EXEC"),
        ("BLPOP {a} 0", "RPUSH {c} job;RENAME {c} {a}"),
        ("BZPOPMIN {a} 0", "EVAL redis.call('ZADD',KEYS[1],1,'job') 1 {a}"),
        ("XREAD BLOCK 0 STREAMS {a} $", "XADD {a} * f job"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS {a} >", "XADD {a} * f job"),
    ],
)
def test_write_wakes_a_client_at_once(cluster, node, command, write):
    if "GROUP" in command:
        cluster.write("XGROUP CREATE {a} g $ MKSTREAM")
    worker = cluster.worker(node, command)
    cluster.run(200)
    cluster.write(write)
    assert has_job(worker.receive(within_ms=10))


@at_other_nodes
@pytest.mark.parametrize("kind", [messages.KIND_KEY_SUBSCRIPTION, messages.KIND_RELAYED])
def test_push_that_overtakes_a_message_wakes_the_client(node, kind):
    cluster = BackendQueues()
    cluster.withholds = lambda *message: message[3] == kind
    worker = cluster.worker(node, "BLPOP {a} 0")
    cluster.run(10)
    cluster.write("RPUSH {a} job")
    cluster.release()
    assert has_job(worker.receive(within_ms=10))


@at_other_nodes
def test_poll_finds_the_job_of_a_writer_that_died_before_its_notice(node):
    cluster = BackendQueues()
    worker = cluster.worker(node, "BLPOP {a} 0")
    cluster.run(1100)
    cluster.withholds = lambda sender, *message: sender == 3 and message[2] in NOTICES
    assert Client(cluster, 3)("RPUSH q:a job") == 1
    cluster.kill(3)
    assert has_job(worker.receive(within_ms=1100))


@pytest.mark.slow
def test_idle_workers_share_one_poll_write_nothing_and_leave_no_subscription():
    cluster = BackendQueues()
    cluster.write("XGROUP CREATE {c} g $ MKSTREAM")
    commands = (
        "BRPOP {a} {b} 9",
        "XREAD BLOCK 9000 STREAMS {c} $",
        "XREADGROUP GROUP g %d BLOCK 9000 STREAMS {c} >",
    )
    workers = [
        cluster.worker(1 + at % 4, each.replace("%d", str(at))) for at in range(12) for each in commands
    ]
    cluster.run(3000)
    version, cluster.calls = cluster.foreign.version, []
    cluster.run(4000)
    assert cluster.foreign.version == version
    assert len(cluster.calls) <= 3 * (4 + 8), "each replica polls once a second, beside its background work"
    assert all(worker.receive() == [None] for worker in workers)
    cluster.run(8000)
    cluster.withholds = lambda *message: message[3] in NOTICES
    cluster.write("RPUSH {a} job")
    cluster.run(1100)
    assert not cluster.withheld
    assert not any(host.key_subscriptions.shards for host in cluster.hosts.values())


@pytest.mark.slow
def test_workers_outlast_a_short_outage_and_are_told_of_a_long_one():
    cluster = BackendQueues(deadline_ms=2000)
    early = [cluster.worker(node, "BLPOP {a} 0") for node in (MEMBER, GATEWAY)]
    others = [cluster.worker(node, "BLPOP {b} 0") for node in (MEMBER, GATEWAY)]
    cluster.run(100)
    cluster.unreachable_from = cluster.hosts
    cluster.run(2000)
    late = [cluster.worker(node, "BLPOP {a} 0") for node in (MEMBER, GATEWAY)]
    cluster.run(1500)
    cluster.unreachable_from = ()
    cluster.write("RPUSH {a} job job job job")
    assert all(has_job(worker.receive()) for worker in early + late)
    cluster.run(1100)
    cluster.unreachable_from = cluster.hosts
    for worker in others:
        (error,) = worker.receive(within_ms=8000)
        assert error.startswith("CLUSTERDOWN external backend of keyspace 'q': connection refused")


@pytest.mark.slow
def test_workers_stay_blocked_through_migrations():
    cluster = BackendQueues()
    workers = [[cluster.worker(node, f"BLPOP q:{at} 0") for node in cluster.hosts] for at in range(2)]
    for at, mode in enumerate(("REPLICATION raft", ENGINE)):
        assert cluster.admin(f"KEYSPACE ALTER q {mode}") == OK
        cluster.run(2500)
        assert cluster.group("q:a").is_external == (mode == ENGINE)
        cluster.write(f"RPUSH q:{at} job job job job")
        assert all(has_job(worker.receive(within_ms=20)) for worker in workers[at])


def test_empty_attempt_at_a_gateway_survives_its_replica():
    cluster = BackendQueues()
    cluster.withholds = lambda *message: message[3] == messages.KIND_RELAYED
    worker = cluster.worker(GATEWAY, "BLPOP {a} 0")
    ((replica, _, _),) = cluster.withheld
    cluster.withholds = lambda *_: False
    cluster.kill(replica)
    assert worker.receive(within_ms=100) == []
    assert Client(cluster, replica % 3 + 1)("RPUSH q:a job") == 1
    assert has_job(worker.receive())


def test_empty_group_read_is_repeated_after_a_lost_commit(cluster, monkeypatch):
    def fail(*_):
        monkeypatch.undo()
        raise EngineError("the connection broke")

    cluster.write("XGROUP CREATE {a} g $ MKSTREAM")
    monkeypatch.setattr(cluster.foreign, "commit", fail)
    assert cluster.worker(MEMBER, "XREADGROUP GROUP g c BLOCK 10 STREAMS {a} >").receive() == [None]
    assert b"c" in cluster.write("XINFO CONSUMERS {a} g")[0][0]


def test_driver_without_transactions_wakes_clients_too():
    cluster = BackendQueues()
    cluster.foreign.abilities = Abilities(*cluster.foreign.abilities[:7])
    for host in cluster.hosts.values():
        for replica in host.router.replicas.values():
            if replica.is_external:
                replica.core.abilities = None
    worker = cluster.worker(GATEWAY, "BLPOP {a} 0")
    cluster.run(200)
    cluster.write("RPUSH {a} job")
    assert has_job(worker.receive(within_ms=10))
    assert "cannot change several keys" in cluster.worker(GATEWAY, "BLPOP {a} {b} 0").receive()[0]
