"""Workers share a queue's jobs whichever node they use, and no job waits long for a worker that has left."""

import random
from collections import Counter

import pytest
from tests.support.distant_cluster import LanCluster
from tests.support.memory_client import OK, Client, TextClient
from tests.support.queue_cluster import GATEWAY, Queues

from comity.node.dispatch.blocking import pop_turns
from comity.store.command_table import names_with_flag
from comity.store.work_commands import WORK_COMMANDS

LIST, SORTED_SET, STREAM = "RPUSH jobs job{}", "ZADD jobs 1 job{}", "XADD jobs * f job{}"
BLPOP, XREADGROUP = "BLPOP jobs 0", "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS jobs >"
PUSHES = {
    BLPOP: LIST,
    "brpop urgent jobs 0": LIST,
    "BLMOVE jobs active LEFT RIGHT 0": LIST,
    "BRPOPLPUSH jobs active 0": LIST,
    "BLMPOP 0 2 urgent jobs LEFT COUNT 5": LIST,
    "BZPOPMIN jobs 0": SORTED_SET,
    "BZPOPMAX urgent jobs 0": SORTED_SET,
    "BZMPOP 0 2 urgent jobs MIN": SORTED_SET,
    XREADGROUP: STREAM,
    "XREADGROUP GROUP g c BLOCK 0 STREAMS news jobs > >": STREAM,
}
PROMPT_MS, DELAYED_MS = 8, 22
"""The time for a push and a pop, without and with a turn that passes."""


class Workers:
    """A worker at each node, which blocks again after each job. The leader's has taken the first job."""

    def __init__(self, pop=BLPOP, protocol=2):
        self.cluster, self.pop, self.pushed = LanCluster(), pop, 0
        self.leader = self.cluster.elect()
        self.followers = sorted(set(self.cluster.hosts) - {self.leader})
        self.admin = Client(self.cluster, self.leader)
        if PUSHES[pop] == STREAM:
            for key in ("jobs", "news"):
                assert self.admin(f"XGROUP CREATE {key} g $ MKSTREAM") == OK
        self.at = {node: self.blocked(node, pop, protocol) for node in self.cluster.hosts}
        assert self.serve() == [self.leader]

    def blocked(self, node, pop, protocol=2):
        worker = TextClient(self.cluster, node)
        worker.call(f"HELLO {protocol}")
        worker.send(pop)
        self.cluster.run(6)
        return worker

    def push(self, count=1, node=None):
        pushes = [PUSHES[self.pop].format(self.pushed + each) for each in range(count)]
        self.pushed += count
        Client(self.cluster, node or self.leader).send(*pushes)

    def serve(self, count=1, node=None, within_ms=PROMPT_MS, rest_ms=20):
        """Push jobs, and return the nodes whose workers are answered in time."""
        self.push(count, node)
        self.cluster.run(within_ms)
        served = [node for node, worker in self.at.items() if "job" in str(worker.replies())]
        for each in served:
            self.at[each].send(self.pop)
        self.cluster.run(rest_ms)
        return served

    def close_followers(self):
        for node in self.followers:
            self.at.pop(node).close()


def test_every_blocking_command_that_takes_work_is_covered():
    assert {pop.split()[0].upper().encode() for pop in PUSHES} == WORK_COMMANDS & names_with_flag("blocking")


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("pop", PUSHES)
def test_nodes_get_equal_shares_without_delay(pop, protocol):
    workers, rng = Workers(pop, protocol), random.Random(0)
    shares = Counter(node for _ in range(6) for node in workers.serve(node=rng.randint(1, 3)))
    assert shares == {1: 2, 2: 2, 3: 2}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("pop", [BLPOP, XREADGROUP])
def test_jobs_that_arrive_together_wait_for_no_turn(pop, count):
    workers = Workers(pop)
    shares = Counter(node for _ in range(6) for node in workers.serve(count))
    assert shares.total() == 6 * count
    assert min(shares[node] for node in workers.at) >= 3


@pytest.mark.slow
@pytest.mark.parametrize("pop", [each for each in PUSHES if "COUNT 5" in each or "news" in each])
def test_workers_that_take_several_jobs_at_once_take_turns(pop):
    workers = Workers(pop)
    assert sorted(node for _ in range(3) for node in workers.serve(4)) == [1, 2, 3]


def test_push_to_a_busy_queue_takes_no_pop_along_out_of_turn():
    workers = Workers()
    assert Counter(node for _ in range(9) for node in workers.serve(rest_ms=0)) == {1: 3, 2: 3, 3: 3}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("pop", PUSHES)
def test_workers_that_have_left_delay_one_job_briefly(pop):
    workers = Workers(pop)
    workers.close_followers()
    assert workers.serve(within_ms=DELAYED_MS) == [workers.leader]
    assert workers.serve() == workers.serve() == [workers.leader]
    node = workers.followers[0]
    workers.at[node] = workers.blocked(node, pop)
    assert node in workers.serve() + workers.serve()


def test_changes_that_add_no_job_do_not_prolong_a_turn():
    workers = Workers("BZPOPMIN jobs 0")
    workers.close_followers()
    for score in range(DELAYED_MS // 2):
        workers.admin.send("DEL jobs", f"ZADD jobs {score} marker")
        workers.cluster.run(2)
    assert workers.at[workers.leader].replies()


@pytest.mark.slow_after_first
@pytest.mark.parametrize("event", ["new worker", "disconnect", "timeout", "other key"])
def test_job_that_waits_for_a_turn_goes_to_the_first_worker_of_a_node(event):
    workers = Workers()
    workers.close_followers()
    first = workers.at[workers.leader]
    if event == "timeout":
        first.close()
        first = workers.blocked(workers.leader, "BLPOP jobs 0.018")
    second = workers.blocked(workers.leader, "BLPOP jobs other 0")
    workers.push()
    workers.cluster.run(3)
    if event == "new worker":
        workers.blocked(workers.leader, BLPOP)
    elif event == "other key":
        workers.admin("RPUSH other x")
    elif event == "disconnect":
        first.close()
        first = second
    workers.cluster.run(DELAYED_MS)
    assert first.replies() == [["jobs", "job1"]]


def test_consumer_groups_and_readers_do_not_wait_for_each_other():
    workers = Workers(XREADGROUP)
    assert workers.admin("XGROUP CREATE jobs other $") == OK
    pops = XREADGROUP.replace(" g ", " other "), "XREAD BLOCK 0 STREAMS jobs $"
    others = [workers.blocked(workers.leader, pop) for pop in pops]
    assert workers.serve(rest_ms=0)[0] in workers.followers
    assert all(each.replies() for each in others)


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("protocol", ["raft", "chain", "primary-backup"])
def test_worker_at_a_gateway_does_not_take_every_turn(protocol):
    cluster, shares = Queues(3, protocol), Counter()
    workers = {node: cluster.worker(node, "BLPOP {a} 0") for node in cluster.hosts}
    for _ in range(12):
        cluster.run(30)
        cluster.write("RPUSH {a} job")
        for node, worker in workers.items():
            if worker.receive(within_ms=20):
                shares[node] += 1
                workers[node] = cluster.worker(node, "BLPOP {a} 0")
    assert shares.total() == 12
    assert shares[GATEWAY] <= 6


@pytest.mark.slow
def test_only_recent_queues_with_short_names_are_remembered(monkeypatch):
    monkeypatch.setattr(pop_turns, "MAX_QUEUES", 4)
    workers, served = Workers(), []
    for key in (*"abcdefgh", "k" * 2000):
        workers.admin.pipeline(f"RPUSH {key} x", f"BLPOP {key} 0")
        served += workers.serve()
    assert Counter(served) == {1: 3, 2: 3, 3: 3}
    for host in workers.cluster.hosts.values():
        turns = host.blocked_clients.turns
        assert [key for (_, key), _ in turns.orders] == [b"f", b"g", b"h", b"jobs"]
        assert all(len(order.nodes) <= 3 for order in turns.orders.values())
        assert not turns.yielded
