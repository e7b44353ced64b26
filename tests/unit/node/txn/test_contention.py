"""Contended cross-shard transactions queue and finish, from any node and through faults."""

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_client import OK, Client
from tests.support.replies import parse_replies
from tests.support.scripts import send_together

from comity.node.runtime.config import NodeLimits
from comity.node.txn.execute import fetched
from comity.units import MILLISECOND_NS

KEYS = ("k:a", "k:b", "k:c", "k:d")
INCREMENT = "local t = {} for i, k in ipairs(%s) do t[i] = redis.call('INCR', k) end return t"
SCRIPT = [("EVAL", INCREMENT % "KEYS", 4, *KEYS)]
UNDECLARED = [("EVAL", INCREMENT % "ARGV", 1, KEYS[0], *KEYS)]
MULTI = [("MULTI",), *[("INCR", key) for key in KEYS], ("EXEC",)]
GATEWAY = 4


def sharded(one_way_ms=0, **options):
    """Return a cluster in which nodes 1 to 3 hold the four shards of the keyspace `k`, and node 4 none."""
    cluster = DelayedCluster(4, zones="aaab", **options)
    cluster.elect()
    cluster.run(1500)
    assert Client(cluster)("KEYSPACE CREATE k REPLICATION raft SHARDS 4 REPLICAS 3 NODES 1,2,3") == OK
    cluster.run(1500)
    assert len(cluster.hosts[GATEWAY].router.proxies) == 4
    cluster.distant, cluster.one_way_ms = range(5) if one_way_ms else (), one_way_ms
    return cluster


class Load:
    """Clients that each repeat a request, given as (node, commands)."""

    def __init__(self, cluster, requests):
        self.cluster, self.results = cluster, []
        self.clients = {Client(cluster, node): (commands, []) for node, commands in requests}
        for client, (commands, _) in self.clients.items():
            client.send(*commands)

    def run(self, milliseconds, repeats=True):
        for _ in range(milliseconds // 10):
            self.cluster.run(10)
            for client, (commands, replies) in list(self.clients.items()):
                replies.extend(
                    parse_replies(self.cluster.received(client.node, client.connection), error=str)
                )
                if len(replies) == len(commands):
                    self.results.append(replies[-1])
                    replies.clear()
                    if repeats:
                        client.send(*commands)
                    else:
                        del self.clients[client]

    def finish(self):
        """Check that every increment has succeeded, once and atomically. Return how long they took, in ms."""
        took_ms = 0
        while self.clients and took_ms < 30_000:
            self.run(10, repeats=False)
            took_ms += 10
        assert not self.clients
        assert not [result for result in self.results if isinstance(result, str)]
        assert sorted(self.results) == [[number + 1] * 4 for number in range(len(self.results))]
        assert Client(self.cluster, GATEWAY)(["MGET", *KEYS]) == [b"%d" % len(self.results)] * 4
        return took_ms


@pytest.mark.slow
@pytest.mark.parametrize("commands", [SCRIPT, UNDECLARED, MULTI], ids=["script", "undeclared", "multi"])
def test_distant_nodes_take_turns(commands):
    assert Load(sharded(30), [(1 + number % 4, commands) for number in range(16)]).finish() < 4000


@pytest.mark.slow
def test_time_in_an_advancing_queue_does_not_count(monkeypatch):
    monkeypatch.setattr(fetched, "MAX_BATCH_NS", -1)  # The scripts run one by one.
    cluster = sharded(30, bounds=NodeLimits(request_deadline_ns=1500 * MILLISECOND_NS))
    cluster.run(300)
    load = Load(cluster, [(1, SCRIPT)] * 24 + [(2, SCRIPT)])
    load.run(600, repeats=False)
    load.clients |= Load(cluster, [(GATEWAY, SCRIPT)]).clients
    assert load.finish() > 1500


@pytest.mark.slow
@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("node", [1, GATEWAY])
def test_script_is_not_starved_by_ordinary_writes(node):
    cluster = sharded(10)
    writers, client = Load(cluster, [(each, [("INCR", "k:a")]) for each in (1, 2, 3)]), Client(cluster, node)
    client.send(*SCRIPT)
    writers.run(1500)
    assert client.receive(within_ms=2)[0][1:] == [1, 1, 1]
    assert all(isinstance(result, int) for result in writers.results)
    assert not any(host.context.script_rejections for host in cluster.hosts.values())


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("node", [1, GATEWAY])
def test_scripts_on_the_same_keys_share_a_commit_but_not_their_failures(node):
    cluster = sharded()
    assert Client(cluster)("KEYSPACE CREATE g REPLICATION gossip") == OK
    cluster.run(500)
    core, clients = cluster.hosts[node].coordinator.core, [Client(cluster, node) for _ in range(9)]
    send_together(*[(client, SCRIPT) for client in clients])
    assert [client.receive()[0][0] for client in clients] == [*range(1, 10)]
    assert core.floor == 1
    for ending in ("redis.call('GET', 'g:x')", "redis.call('KEYS', 'g:*')"):
        failing = [("EVAL", f"redis.call('INCR', KEYS[1]) {ending}", 4, *KEYS)]
        send_together((clients[0], SCRIPT), (clients[1], failing), (clients[2], SCRIPT))
        first, error, last = (client.receive()[0] for client in clients[:3])
        assert "leaderless" in error
        assert (first, last) == ([first[1]] * 4, [first[1] + 1] * 4)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("node", [1, GATEWAY])
@pytest.mark.parametrize(
    "step", ["redis.call('HINCRBY', KEYS[1], i, 1)", "redis.call('HGET', KEYS[1], i) + 1"]
)
def test_fields_of_a_large_hash_cost_no_round_trip_each(node, step):
    cluster = sharded()
    client = Client(cluster, node)
    assert client(["HSET", "k:a", *[word for field in range(3000) for word in (field, 0)]]) == 3000
    cluster.distant, cluster.one_way_ms, began_ms = range(5), 30, cluster.wall_ms
    script = f"local n = 0 for i = 0, 2999, 100 do n = n + {step} end return n"
    assert client(["EVAL", script, 4, *KEYS]) == 30
    assert cluster.wall_ms - began_ms < 60 * (11 if node == GATEWAY else 3)


@pytest.mark.slow
def test_pipelines_of_scripts_on_the_same_keys_share_a_commit():
    cluster = sharded()
    clients = [Client(cluster) for _ in range(3)]
    send_together(*[(client, SCRIPT * 3) for client in clients])
    assert [reply[0] for client in clients for reply in client.receive(3)] == [*range(1, 10)]
    assert cluster.hosts[1].coordinator.core.floor == 1


@pytest.mark.slow
def test_concurrent_attempts_of_one_request_take_effect_once():
    cluster = sharded(10)
    clients = [Client(cluster, node) for node in cluster.hosts]
    assert clients[0]("RPUSH k:a w x y z") == 4
    send_together(*[(client, [("CLIENT", "ONCE", "me", 1, "RPOPLPUSH", "k:a", "k:b")]) for client in clients])
    assert [client.receive() for client in clients] == [[b"z"]] * 4
    assert clients[0].pipeline("LLEN k:a", "LLEN k:b") == [3, 1]


@pytest.mark.slow
def test_lagging_replica_gives_no_stale_result():
    cluster = sharded()
    leader = cluster.hosts[1].router.tables[0].route_key(b"k:a").leader
    cluster.distant, cluster.one_way_ms = [lagging := leader % 3 + 1], 30
    assert Client(cluster, leader)("SET k:a new") == OK
    assert Client(cluster, lagging)(["EVAL", "return redis.call('GET', KEYS[1])", 4, *KEYS]) == b"new"


def reshard(cluster, load):
    Client(cluster).send("KEYSPACE ALTER k SHARDS 3")
    for _ in range(100):
        load.run(200)
        if len(cluster.hosts[1].router.groups()) == 4:
            return
    pytest.fail("the migration has not finished")


def kill(cluster, load):
    cluster.kill(2)


def freeze(cluster, load):
    host = cluster.hosts.pop(2)
    load.run(6000)
    cluster.hosts[2] = host


def restart_all(cluster, load):
    for node in (1, 2, 3):
        cluster.hosts[node].stop()
        cluster.turn(node)
        load.run(300)
        cluster.kill(node)
        load.run(100)
        cluster.start(node)
        load.run(1200)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [reshard, kill, freeze, restart_all])
def test_fault_causes_no_error(fault):
    cluster = sharded(10)
    nodes = [GATEWAY] if fault is restart_all else [1, GATEWAY]
    load = Load(cluster, [(node, commands) for node in nodes for commands in (SCRIPT, UNDECLARED, MULTI)])
    load.run(300)
    fault(cluster, load)
    load.run(500)
    load.finish()


@pytest.mark.slow
@pytest.mark.parametrize("commands", [SCRIPT, MULTI], ids=["script", "multi"])
def test_gateway_gets_the_replies_of_a_transaction_that_others_have_committed(commands):
    cluster = sharded(10)
    load = Load(cluster, [(GATEWAY, commands)])
    while not cluster.hosts[GATEWAY].coordinator.core.transactions:
        load.run(10)
    cluster.cut.add((2, GATEWAY))
    load.run(900, repeats=False)
    cluster.kill(2)
    load.finish()
