"""Blocking commands work alike at any node and across shards, and lose no job."""

from itertools import count, permutations
from random import Random

import pytest
from tests.support.memory_client import OK, Client
from tests.support.queue_cluster import DEADLINE_MS, GATEWAY, LIMIT_MS, MEMBER, Queues

from comity.node.runtime.messages import core as messages

at_any_node = pytest.mark.parametrize("node", [MEMBER, GATEWAY], ids=["replica", "no replica"])


@pytest.fixture(scope="module", params=["raft", "chain", "primary-backup"])
def shared(request):
    return Queues(3, request.param)


@pytest.fixture
def sharded(shared):
    shared.write("DEL {a};DEL {b};DEL {c}")
    return shared


def has_job(replies):
    return len(replies) == 1 and "b'job'" in str(replies)


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@at_any_node
@pytest.mark.parametrize("filled", "ab")
@pytest.mark.parametrize(
    ("command", "write"),
    [
        ("BLPOP {a} {b} {c} 0", "RPUSH KEY job"),
        ("BRPOP {a} {b} 0", "RPUSH KEY job"),
        ("BLMOVE KEY {c} LEFT RIGHT 0", "RPUSH KEY job"),
        ("BRPOPLPUSH KEY {c} 0", "RPUSH KEY job"),
        ("BLMPOP 0 2 {a} {b} LEFT COUNT 2", "RPUSH KEY job"),
        ("BZPOPMIN {a} {b} 0", "ZADD KEY 1 job"),
        ("BZPOPMAX {a} {b} 0", "ZADD KEY 1 job"),
        ("BZMPOP 0 2 {a} {b} MAX", "ZADD KEY 1 job"),
        ("XREAD BLOCK 0 STREAMS {a} {b} $ $", "XADD KEY * f job"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS {a} {b} > >", "XADD KEY * f job"),
    ],
)
def test_command_waits_quietly_across_shards_and_wakes_at_once(sharded, node, filled, command, write):
    key = sharded.keys[filled]
    if "GROUP" in command:
        sharded.write("XGROUP CREATE {a} g $ MKSTREAM;XGROUP CREATE {b} g $ MKSTREAM")
    worker = sharded.worker(node, command.replace("KEY", key))
    sharded.run(60)
    attempt = sharded.hosts[node].blocked_clients.waiters[worker.connection].request
    sharded.run(110)
    assert sharded.hosts[node].blocked_clients.waiters[worker.connection].request is attempt
    sharded.write(write.replace("KEY", key))
    assert has_job(worker.receive(within_ms=20))
    assert sharded.write(f"EXISTS {key};EXISTS {{c}}") == [command[0] == "X", "KEY" in command]


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@at_any_node
def test_earlier_keys_have_priority(sharded, node):
    worker = sharded.worker(node, "BLPOP {a} {b} {c} 0")
    sharded.run(20)
    sharded.write("MULTI;RPUSH {c} 4;RPUSH {b} 2 3;RPUSH {a} 1;EXEC")
    worker.send(*["BLPOP {a} {b} {c} 0.01".format(**sharded.keys)] * 4)
    assert [reply and reply[1] for reply in worker.receive(5)] == [b"1", b"2", b"3", b"4", None]


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@at_any_node
@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("BLMOVE {a} {b} UP LEFT 0", "ERR syntax"),
        ("BLMPOP 0 2 {a} {b} LEFT COUNT 0", "ERR count"),
        ("BLPOP {a} {b} soon", "ERR timeout"),
        ("BLPOP {a} {c} 0", "WRONGTYPE"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS {a} {b} > >", "NOGROUP"),
    ],
)
def test_invalid_command_fails_across_shards(sharded, node, command, error):
    sharded.write("SET {c} text")
    assert sharded.worker(node, command).receive()[0].startswith(error)


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize("command", ["BRPOP {a} {b} 0", "BLMOVE {b} {c} LEFT LEFT 0"])
def test_competing_workers_get_each_job_once(sharded, command):
    random, jobs = Random(1), [b"%02d" % at for at in range(12)]
    workers = [sharded.worker(1 + at % 4, command) for at in range(len(jobs))]
    for job in jobs:
        key = sharded.keys[random.choice("ab" if "{a}" in command else "b")]
        Client(sharded, random.randint(1, 4)).send(["RPUSH", key, job])
    replies = [worker.receive()[0] for worker in workers]
    assert sorted(each[1] if isinstance(each, list) else each for each in replies) == jobs


def test_idle_workers_write_nothing_and_leave_no_subscription():
    cluster = Queues(3)
    before = cluster.applied()
    commands = "BRPOP {a} {b} {c} 0.5", "BLMOVE {a} {b} LEFT RIGHT 0.5"
    for worker in [cluster.worker(node, each) for node in cluster.hosts for each in commands]:
        assert worker.receive() == [None]
    assert cluster.applied() == before
    cluster.run(2 * DEADLINE_MS)
    for host in cluster.hosts.values():
        assert not host.key_subscriptions.shards
        assert not any(each.machine.blocked_keys for each in host.router.log_replicas())


def test_job_that_moves_between_shards_during_a_peek_is_found():
    cluster = Queues(3)
    cluster.write("RPUSH {b} job")
    late = cluster.group(cluster.keys["b"]).number, messages.KIND_RELAY
    cluster.withholds = lambda node, _, group, kind, __: (
        node == GATEWAY and ((group, kind) == late or kind == messages.KIND_KEY_SUBSCRIPTION)
    )
    worker = cluster.worker(GATEWAY, "BLPOP {a} {b} 0.001")
    cluster.run(10)
    cluster.write("LMOVE {b} {a} LEFT LEFT")
    cluster.run(10)
    cluster.withheld = [each for each in cluster.withheld if each[2][:2] == late]
    cluster.release()
    assert has_job(worker.receive())


@pytest.mark.slow
def test_clients_stay_blocked_through_a_reshard():
    cluster, names = Queues(), count()
    workers = {
        (name := next(names)): cluster.worker(node, command.replace("KEY", f"q:{name}"))
        for node in (MEMBER, GATEWAY)
        for command in ("BRPOP {a} {b} {c} KEY 0", "BLMOVE KEY q:done LEFT RIGHT 0") * 2
    }
    assert cluster.admin("KEYSPACE ALTER q SHARDS 4") == OK
    cluster.run(3000)
    assert len({cluster.group(key) for key in cluster.keys.values()}) > 1
    for name, worker in workers.items():
        cluster.write(f"RPUSH q:{name} job")
        assert has_job(worker.receive(within_ms=20))


@pytest.mark.parametrize("kind", [messages.KIND_KEY_SUBSCRIPTION, messages.KIND_RELAYED])
def test_push_that_overtakes_a_message_wakes_the_client(kind):
    cluster = Queues()
    cluster.withholds = lambda *message: message[3] == kind
    worker = cluster.worker(GATEWAY, "BLPOP {a} 0")
    cluster.run(10)
    cluster.write("RPUSH {a} job")
    cluster.release()
    assert has_job(worker.receive(within_ms=20))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("fault", ["lost notice", "killed", "frozen"])
def test_subscription_outlives_its_replica(fault):
    cluster = Queues(deadline_ms=5000)
    worker = cluster.worker(GATEWAY, "BLPOP {a} 0")
    cluster.run(10)
    (source,) = cluster.hosts[GATEWAY].key_subscriptions.shards[cluster.group("q:a").number].sources
    if fault == "lost notice":
        cluster.withholds = lambda *message: message[3] == messages.KIND_KEY_CHANGES and not cluster.withheld
    elif fault == "killed":
        cluster.kill(source)
    else:
        cluster.cut = {pair for pair in permutations(cluster.hosts, 2) if source in pair}
    assert Client(cluster, source % 3 + 1)("RPUSH q:a job") == 1
    assert has_job(worker.receive())


@pytest.mark.slow_after_first
@at_any_node
@pytest.mark.parametrize("is_half_closed", [False, True])
def test_job_that_is_pushed_after_a_worker_has_left_stays(node, is_half_closed):
    cluster = Queues()
    leader = cluster.group("q:a").leader
    node = node if node == GATEWAY else leader % 3 + 1
    cluster.withholds = lambda *message: message[0] == node and message[3] != messages.KIND_KEY_SUBSCRIPTION
    worker, client_input = cluster.worker(node, "BRPOP {a} 0"), cluster.hosts[node].client_input
    cluster.hosts[node].set_time(cluster.now_ns, cluster.wall_ms)  # A driver does so before any event.
    if is_half_closed and client_input.on_half_close(worker.connection, has_backlog=False):
        client_input.on_last_request(worker.connection)
    else:
        client_input.on_disconnect(worker.connection)
    assert Client(cluster, leader)("RPUSH q:a job") == 1
    cluster.release()
    cluster.run(100)
    assert cluster.write("LLEN {a}") == [1]


@at_any_node
def test_client_that_has_stopped_sending_gets_an_earlier_job(node):
    cluster = Queues()
    cluster.write("RPUSH {a} job")
    cluster.run(100)
    cluster.withholds = lambda sender, *_: sender == node
    worker = cluster.worker(node, "BRPOP {a} 0")
    assert cluster.hosts[node].client_input.on_half_close(worker.connection, has_backlog=False)
    cluster.release()
    assert has_job(worker.receive())


def popping_in_an_outage(node, shards=1):
    """Return a cluster that has lost its majority just as a pop was sent, and the worker."""
    cluster = Queues(shards)
    cluster.write("RPUSH {a} job")
    cluster.run(100)

    def lose_majority_at_pop(_, __, ___, kind, body):
        if kind == messages.KIND_CORE and (b"BLMOVE" in bytes(body) or b"PREPARE" in bytes(body)):
            cluster.lose_majority()

    cluster.withholds = lose_majority_at_pop
    leader = cluster.group(cluster.keys["a"]).leader
    node = {"leader": leader, "follower": leader % 3 + 1, "no replica": GATEWAY}[node]
    worker = cluster.worker(node, "BLMOVE {a} {b} LEFT LEFT 0")
    assert worker.receive(within_ms=2 * DEADLINE_MS) == []
    cluster.release()
    return cluster, worker


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("node", ["leader", "follower", "no replica"])
def test_pop_that_may_be_in_the_log_waits_for_its_outcome(node, shards):
    cluster, worker = popping_in_an_outage(node, shards)
    cluster.cut = set()
    assert worker.receive() == [b"job"]
    assert cluster.write("LLEN {a};LLEN {b}") == [0, 1]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("node", ["leader", "no replica"])
def test_pop_is_indeterminate_at_the_outage_limit(node, shards):
    _, worker = popping_in_an_outage(node, shards)
    assert worker.receive(within_ms=LIMIT_MS)[0].startswith("INDETERMINATE")


def test_script_behind_an_overdue_pop_keeps_its_own_deadline():
    cluster = Queues()
    cluster.write("RPUSH {a} job")
    cluster.run(100)
    cluster.lose_majority()
    worker = cluster.worker(MEMBER, "BLPOP {a} 0")
    for _ in range(2):
        script = cluster.worker(MEMBER, "EVAL redis.call('RPUSH',KEYS[1],1) 1 {a}")
        assert script.receive(within_ms=2 * DEADLINE_MS)[0].startswith("CLUSTERDOWN")
    assert worker.receive(within_ms=2) == []


def test_pop_is_not_resent_after_its_client_has_left():
    cluster, worker = popping_in_an_outage("follower")
    host = cluster.hosts[worker.node]
    host.client_input.on_disconnect(worker.connection)
    cluster.run(200)
    assert host.router.replicas[cluster.group("q:a").number].idle


@pytest.mark.slow_after_first
@pytest.mark.parametrize("shards", [1, 3])
def test_waiters_with_nothing_in_the_log_get_clusterdown(shards):
    cluster = Queues(shards)
    workers = [cluster.worker(node, "BRPOP {a} {b} 0") for node in cluster.hosts]
    cluster.run(20)
    cluster.lose_majority()
    workers += [cluster.worker(node, "BRPOP {a} {b} 0") for node in cluster.hosts]
    cluster.run(2 * DEADLINE_MS)
    assert [str(worker.receive(within_ms=2))[2:13] for worker in workers] == ["CLUSTERDOWN"] * 8


@pytest.mark.parametrize("replication", ["raft", "chain", "primary-backup"])
def test_pop_that_commits_while_its_node_is_cut_off_is_delivered(replication):
    cluster = Queues(1, replication)
    cluster.write("RPUSH {a} job")
    cluster.run(100)
    leader = cluster.group("q:a").leader
    node = leader % 3 + 1
    cluster.cut = {(peer, node) for peer in cluster.hosts}
    worker = cluster.worker(node, "BLPOP {a} 0")
    cluster.run(5)
    cluster.cut |= {(node, peer) for peer in cluster.hosts}
    cluster.run(2 * DEADLINE_MS)
    assert Client(cluster, leader)("LLEN q:a") == 0
    cluster.cut = set()
    assert has_job(worker.receive())
