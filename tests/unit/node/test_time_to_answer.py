"""With the default deadline, a node answers before a client with the usual timeout sends its command again.

Clients of every node send generated commands before and during a fault, each on a connection of its own.
"""

import random
import re
from dataclasses import dataclass, field
from itertools import permutations, product

import pytest
from tests.support.backend_cluster import ENGINE
from tests.support.queue_cluster import Queues
from tests.support.replies import ReplyParser

from comity.node.runtime.config import NodeLimits
from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow

PATIENCE_MS = 4800
"""The timeout of redis-py and go-redis, less 200 ms for the network and a busy machine."""
DEADLINE_MS = NodeLimits().request_deadline_ns // MILLISECOND_NS
STEP_MS, SENDING_MS, FAULT_AT_MS = 20, 3000, 200

BACKEND = ENGINE.removeprefix("REPLICATION ")
KEYSPACES = {
    "raft": (1, "raft"),
    "shards": (3, "raft"),
    "backend": (1, BACKEND),
    **{mode: (1, mode) for mode in ("chain", "primary-backup", "paxos", "quorum")},
}
ADD = "redis.call('INCR',KEYS[{}])"
REQUESTS = (
    "INCR {a}",
    "GET {a}",
    "SET {a} 1;GET {b};INCR {c};GET {a}",
    "MSET {a} 1 {b} 2",
    "DEL {a} {b} {c}",
    "MULTI;INCR {a};EXEC",
    "MULTI;INCR {a};INCR {b};EXEC",
    "WATCH {a};MULTI;INCR {b};EXEC",
    "EVAL " + ADD.format(1) + " 1 {a}",
    "EVAL " + ADD.format(1) + ADD.format(2) + " 2 {a} {b}",
    "EVAL " + ADD.format(1) + "redis.call('INCR',ARGV[1]) 1 {a} {b}",
    "HELLO 3;CLIENT SETINFO LIB-NAME redis-py;SELECT 0;INCR {a}",
    "SELECT 1;INCR counter",
    "INCR counter",
    "MULTI;INCR counter;INCR {a};EXEC",
    "PUBLISH news x",
)


class Faulty(Queues):
    """Node 4 has no replica of the keyspace, and so proxies like a gateway."""

    backend_hangs = False

    def call_backend(self, node, call):
        if not self.backend_hangs:
            super().call_backend(node, call)

    def leader(self):
        return getattr(self.group(self.keys["a"]), "leader", 0) or 1

    def isolate(self, *nodes):
        self.cut |= {link for link in permutations(self.hosts, 2) if set(link) & set(nodes)}


FAULTS = {
    "killed leader": lambda cluster: cluster.kill(cluster.leader()),
    "hung leader": lambda cluster: cluster.isolate(cluster.leader()),
    "hung followers": lambda cluster: cluster.isolate(*{1, 2, 3} - {cluster.leader()}),
    "no majority": lambda cluster: cluster.isolate(1, 2, 3),
    "replicas apart": Faulty.lose_majority,
    "hung backend": lambda cluster: setattr(cluster, "backend_hangs", True),
}


@dataclass
class Caller:
    node: int
    number: int
    text: str
    since_ms: int
    """When the commands were sent, or the latest reply arrived."""
    missing: int
    parser: ReplyParser = field(default_factory=ReplyParser)


def late_requests(keyspace, fault, seed, deadline_ms=DEADLINE_MS):
    """Return the requests whose client has waited `PATIENCE_MS` for a reply."""
    cluster, stream = Faulty(*KEYSPACES[keyspace], deadline_ms), random.Random(seed)
    callers, late = [], []
    for now_ms in range(0, SENDING_MS + 3 * PATIENCE_MS, STEP_MS):
        if now_ms == FAULT_AT_MS:
            FAULTS[fault](cluster)
        if now_ms < SENDING_MS:
            node, text = stream.choice(sorted(cluster.hosts)), stream.choice(REQUESTS).format(**cluster.keys)
            commands = [tuple(command.split()) for command in text.split(";")]
            callers.append(Caller(node, cluster.connect(node), text, now_ms, len(commands)))
            cluster.send(node, callers[-1].number, *commands)
        cluster.run(STEP_MS)
        for each in callers:
            if replies := list(each.parser.feed(cluster.received(each.node, each.number))):
                each.missing, each.since_ms = each.missing - len(replies), now_ms + STEP_MS
        callers = [each for each in callers if each.missing and each.node in cluster.hosts]
        late += [
            f"{each.text!r} at node {each.node} after {each.since_ms} ms"
            for each in callers
            if now_ms + STEP_MS == each.since_ms + PATIENCE_MS
        ]
        if now_ms >= SENDING_MS and not callers:
            return late
    raise AssertionError(f"never answered: {callers}")


def situations():
    faults = [fault for fault in FAULTS if fault != "hung backend"]
    return [*product(KEYSPACES, faults), ("backend", "hung backend")]


@pytest.mark.ci_cases(
    "paxos-killed leader",
    "shards-hung leader",
    "backend-hung followers",
    "chain-no majority",
    "primary-backup-replicas apart",
    "quorum-no majority",
    "backend-hung backend",
    "raft-hung followers",
)
@pytest.mark.parametrize(("keyspace", "fault"), situations())
def test_every_reply_arrives_before_a_default_client_gives_up(keyspace, fault):
    assert late_requests(keyspace, fault, seed=1) == []


@pytest.mark.parametrize("text", [each for each in REQUESTS if not re.search("WATCH|counter|PUBLISH", each)])
def test_command_that_waits_for_a_lock_and_then_for_a_majority_has_one_deadline(text):
    cluster = Faulty(*KEYSPACES["shards"], DEADLINE_MS)
    node = cluster.leader()
    locked, other = (cluster.hosts[node].router.tables[0].route_key(cluster.keys[at].encode()) for at in "ab")
    cluster.withholds = lambda _, __, group, *rest: group == other.number
    cluster.worker(node, "MSET {a} 0 {b} 0")
    cluster.run(100)
    number, commands = cluster.connect(node), text.format(**cluster.keys).split(";")
    cluster.send(node, number, *[tuple(command.split()) for command in commands])
    cluster.run(600)
    assert locked.has_locks
    withheld, cluster.withheld = cluster.withheld, []
    cluster.withholds = lambda _, __, group, *rest: group == locked.number and not locked.has_locks
    for sender, peer, envelope in withheld:
        cluster.hosts[peer].set_time(cluster.now_ns, cluster.wall_ms)
        cluster.hosts[peer].peer_input.on_frame(sender, [envelope])
        cluster.turn(peer)
    cluster.run(PATIENCE_MS - 600)
    assert not locked.has_locks
    replies = list(ReplyParser().feed(cluster.received(node, number)))
    assert len(replies) == len(commands), replies


def test_deadline_of_five_seconds_is_caught():
    assert late_requests("raft", "hung followers", seed=1, deadline_ms=5000)


@pytest.mark.soak
@pytest.mark.parametrize(("keyspace", "fault"), situations())
def test_every_reply_arrives_in_time_with_further_seeds(keyspace, fault):
    for seed in range(2, 8):
        assert late_requests(keyspace, fault, seed) == [], seed
