"""A node that was cut off learns how its transactions ended, even after their groups have forgotten them."""

from itertools import permutations

import pytest
from tests.support.memory_client import OK, Client
from tests.support.queue_cluster import GATEWAY, Queues
from tests.support.slow_coordinator import delay

from comity.node.txn.commit import coordinator
from comity.store.state.txn_table import MAX_ABANDONED, TxnTable
from comity.units import SECOND_NS

pytestmark = pytest.mark.slow

POP = ["BLMOVE {a} {b} LEFT LEFT 0"], b"job"
MULTI = ["MULTI", "LPOP {a}", "RPUSH {b} job", "EXEC"], [b"job", 1]


class PatientQueues(Queues):
    def configured(self, config):
        return config


@pytest.mark.parametrize(
    ("work", "has_replicas", "meanwhile"),
    [
        (POP, True, "nothing"),
        (POP, False, "failover"),
        (POP, False, "reshard"),
        (POP, False, "abort"),
        (MULTI, True, "nothing"),
        (MULTI, True, "reshard"),
        (MULTI, False, "reshard"),
    ],
)
def test_client_gets_its_reply_after_the_outcome_was_collected(monkeypatch, work, has_replicas, meanwhile):
    monkeypatch.setattr(coordinator, "OUTCOME_RESEND_MS", 100)
    cluster, (commands, reply) = PatientQueues(3), work
    cluster.write("RPUSH {a} job;CONFIG SET comity-outage " + ("error" if work is POP else "wait"))
    cluster.run(100)
    groups = [cluster.group(cluster.keys[name]) for name in "ab"]
    node = min({1, 2, 3} - {group.leader for group in groups}) if has_replicas else GATEWAY
    leader = groups[0].leader
    admin = Client(cluster, min({1, 2, 3} - {node, leader}))

    def stop_receiving(request):
        cluster.cut |= {(peer, node) for peer in cluster.hosts}
        return meanwhile == "abort" and request.participant == groups[1].number

    resume = delay(cluster.hosts[node].coordinator, stop_receiving)
    worker = Client(cluster, node)
    worker.send(*[command.format(**cluster.keys) for command in commands])
    cluster.run(20)
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
    resume()
    cluster.run(4000)
    host, lengths = cluster.hosts[admin.node], [f"LLEN {cluster.keys[name]}" for name in "ab"]
    assert admin.pipeline(*lengths) == ([1, 0] if meanwhile == "abort" else [0, 1])
    assert not any(host.router.replicas[group.number].machine.context.txns.has_pending for group in groups)
    if meanwhile == "failover":
        cluster.kill(leader)
    elif meanwhile == "reshard":
        assert admin("KEYSPACE ALTER q SHARDS 2", within_ms=20_000) == OK
        until_ns = cluster.now_ns + 20 * SECOND_NS
        while not all(host.coordinator.was_deleted(group.number) for group in groups):
            assert cluster.now_ns < until_ns
            cluster.run(100)
    cluster.cut = set()
    assert worker.receive(len(commands), within_ms=10_000)[len(commands) - 1 :] == [reply]
    assert admin.pipeline(*lengths) == [0, 1]


def test_table_without_a_node_keeps_a_bounded_number_of_dropped_outcomes():
    table = TxnTable()
    for number in range(MAX_ABANDONED + 1):
        table.record_outcome((1, 1, number), False, [1, 2], 0)
        table.forget((1, 1, number), exactly=True)
    assert len(table.abandoned) == MAX_ABANDONED
