"""The workers of a busy queue share log entries with its producers, and lose no guarantee by it."""

import random
from collections import deque

import pytest
from tests.support.distant_cluster import LanCluster
from tests.support.memory_client import OK, Client
from tests.support.replies import parse_replies


class Queue:
    """A follower with idle workers, and one that has just been `served`."""

    def __init__(self, *commands):
        self.cluster = cluster = LanCluster()
        self.leader = cluster.elect()
        self.node = self.leader % 3 + 1
        self.host, self.producer = cluster.hosts[self.node], Client(cluster, self.node)
        self.served, *self.idle = map(self._block, ["BLPOP jobs 0", *(commands or ["BLPOP jobs 0"] * 2)])
        assert self.producer("RPUSH jobs first") == 1
        assert self.served.receive() == [[b"jobs", b"first"]]

    def _block(self, commands):
        worker = Client(self.cluster, self.node)
        *greeting, pop = commands.split(";")
        for command in greeting:
            worker(command)
        worker.send(pop)
        assert worker.receive(within_ms=20) == []
        return worker

    def rejoin(self, write="SET k v", seconds=0):
        """Let the served worker return while a write is in flight."""
        self.producer.send(write)
        self.served.send(f"BLPOP jobs {seconds}")
        assert self.host.blocked_clients.arrivals.queues


def elements(*workers):
    return [reply[0][1] if (reply := each.receive(within_ms=30)) else None for each in workers]


def test_pushes_pops_and_a_returning_worker_share_one_entry():
    queue = Queue(*["BLPOP jobs 0"] * 3)
    queue.rejoin()
    metrics = queue.host.metrics
    batches, commands, rounds = metrics.batches, metrics.batched_commands, metrics.read_rounds
    queue.producer.send("RPUSH jobs a b")
    assert elements(*queue.idle) == [b"a", b"b", None]
    assert (metrics.batches, metrics.batched_commands) == (batches + 1, commands + 3)
    assert metrics.read_rounds == rounds
    assert queue.served.connection in queue.host.blocked_clients.waiters
    assert Client(queue.cluster)("SET jobs text") == OK
    assert elements(queue.served) == [None]


@pytest.mark.slow
def test_push_to_a_quiet_queue_takes_no_pop_into_an_outage():
    queue = Queue()
    queue.cluster.run(20)
    queue.cluster.cut |= {(queue.node, queue.leader)}
    queue.producer.send("RPUSH jobs a")
    queue.cluster.run(20)
    queue.host.client_input.on_disconnect(queue.idle[0].connection)
    queue.cluster.cut = set()
    assert queue.idle[1].receive() == [[b"jobs", b"a"]]


def test_worker_with_another_protocol_keeps_its_place():
    queue = Queue("HELLO 3;BLPOP jobs 0", "BLPOP jobs 0")
    queue.producer.send("RPUSH jobs a b")
    assert elements(*queue.idle) == [b"a", b"b"]


def test_worker_of_two_lists_does_not_overtake_on_the_other():
    queue = Queue("BLPOP other 0", "BLPOP other jobs 0")
    queue.producer.send("RPUSH new a", "RENAME new other", "RPUSH jobs b")
    assert elements(*queue.idle) == [b"a", b"b"]


def test_deferred_worker_is_not_overtaken_by_a_later_one():
    queue = Queue("BLPOP jobs 0")
    queue.rejoin()
    later = Client(queue.cluster, queue.node)
    later.send("BLPOP other jobs 0")
    assert not queue.host.blocked_clients.arrivals.queues
    queue.producer.send("RPUSH jobs a b")
    assert elements(*queue.idle, queue.served, later) == [b"a", b"b", None]


@pytest.mark.parametrize("batch_follows", [False, True])
def test_deferred_worker_that_leaves_takes_nothing(batch_follows):
    queue = Queue()
    queue.rejoin()
    queue.host.client_input.on_disconnect(queue.served.connection)
    if batch_follows:
        assert Client(queue.cluster, queue.node)("SET k v") == OK
    Client(queue.cluster, queue.leader).send("RPUSH jobs a b c")
    assert elements(*queue.idle) == [b"a", b"b"]
    assert Client(queue.cluster)("LPOP jobs") == b"c"


def test_deferred_worker_reports_an_earlier_string():
    queue = Queue()
    queue.rejoin("SET jobs text")
    queue.producer.send("SET k v")
    assert "WRONGTYPE" in queue.served.receive()[0]
    assert elements(*queue.idle) == [None, None]


def test_deferred_worker_needs_a_read_if_no_batch_follows():
    queue = Queue()
    rounds = queue.host.metrics.read_rounds
    queue.rejoin(seconds=0.001)
    assert queue.served.receive(within_ms=20) == [None]
    assert queue.host.metrics.read_rounds == rounds + 1


def test_stale_replica_gives_no_null_reply():
    queue = Queue()
    queue.cluster.cut |= {(queue.leader, queue.node)}
    assert Client(queue.cluster, queue.leader)("RPUSH jobs a b c") == 3
    queue.rejoin(seconds=0.001)
    assert queue.served.receive(within_ms=150) == []
    queue.cluster.cut = set()
    assert queue.served.receive()[0][0] == b"jobs"


def test_deferred_worker_gets_no_null_reply_while_a_transaction_pushes():
    queue = Queue()
    cluster, writer = queue.cluster, Client(queue.cluster, queue.node % 3 + 1)
    assert writer.pipeline("KEYSPACE CREATE q", "SET q:k v") == [OK, OK]
    assert queue.producer("RPUSH jobs second") == 1
    writer.send("MULTI", "RPUSH jobs a b", "SET q:k v", "EXEC")
    cluster.run(1)
    cluster.cut |= {(writer.node, queue.leader)}  # The decision cannot reach the log.
    queue.rejoin(seconds=0.001)
    queue.producer.send("SET k v")
    assert queue.served.receive(within_ms=20) == []
    assert queue.host.router.tables[0].route_key(b"jobs").has_locks
    cluster.cut = set()
    assert queue.served.receive() == [[b"jobs", b"b"]]


def replies_to(cluster, client):
    return parse_replies(cluster.received(client.node, client.connection), error=str)


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_returning_workers_are_served_in_arrival_order(node):
    cluster, rng, taken = LanCluster(), random.Random(node), 0
    line, producer = deque(Client(cluster, node) for _ in range(12)), Client(cluster, node)
    for worker in line:
        worker.send("BLPOP jobs 0")
    cluster.run(20)
    for number in range(100):
        producer.send(f"RPUSH jobs {number}")
        cluster.run(rng.randrange(3) if number < 99 else 20)
        while replies := replies_to(cluster, line[0]):
            assert replies == [[b"jobs", b"%d" % taken]]
            taken += 1
            line[0].send("BLPOP jobs 0")
            line.rotate(-1)
    assert taken == 100


@pytest.mark.slow
@pytest.mark.parametrize("change", ["SHARDS 4", "REPLICATION chain", "REPLICATION primary-backup", "cut"])
@pytest.mark.usefixtures("state_checks")
def test_busy_workers_get_each_job_once_while_their_keyspace_changes(change):
    cluster, rng = LanCluster(), random.Random(change)
    assert Client(cluster)("KEYSPACE CREATE q") == OK
    workers, taken = [Client(cluster, 1 + at % 3) for at in range(18)], []
    producers = [Client(cluster, node) for node in cluster.hosts]
    jobs = [b"%*d" % (rng.choice([3] * 30 + [40_000]), number) for number in range(300)]
    for worker in workers:
        worker.send("BLPOP q:a q:b 0")
    assert [each("DEL q:a") for each in producers] == [0] * 3
    for step in range(10_000):
        if step == 100 and change == "cut":
            lost = next(node for node, host in cluster.hosts.items() if leads_queue(host))
            cluster.cut = {pair for node in cluster.hosts for pair in ((lost, node), (node, lost))}
        elif step == 100:
            Client(cluster).send(f"KEYSPACE ALTER q {change}")
        elif step == 2000:
            cluster.cut = set()
        if step < len(jobs) and step % 2 == 0:
            rng.choice(producers).send(["RPUSH", rng.choice(["q:a", "q:b"]), *jobs[step : step + 2]])
        cluster.run(1)
        for worker in workers:
            for reply in replies_to(cluster, worker):
                taken += reply[1:] if reply else []
                worker.send(f"BLPOP q:a q:b {rng.choice([0, 0, 0.005])}")
        if len(taken) >= len(jobs):
            break
    assert sorted(taken) == sorted(jobs)


def leads_queue(host):
    return host.router.tables[0].route_key(b"q:a").is_leader
