"""WAIT and WAITAOF count the replicas that have the connection's writes."""

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster
from tests.support.waiting_clients import ASYNC, Client, cluster_with, outsider, replicas, separate

from comity.node.runtime.messages import core as messages
from comity.node.runtime.turn import Turn

WRITES = {
    "command": ["SET fast:k 1"],
    "pipeline": ["SET fast:k 1", "SET other 1", "GET fast:k"],
    "transaction": ["MULTI", "SET fast:k 1", "EXEC"],
    "script": ["EVAL return(redis.call('SET',KEYS[1],1)) 1 fast:k"],
    "script in a transaction": ["MULTI", "EVAL return(redis.call('SET',KEYS[1],1)) 1 fast:k", "EXEC"],
    "once": ["CLIENT ONCE me 1 INCR fast:k"],
    "blocking": ["BLPOP fast:list 1"],
    "several groups": ["DEL fast:list other"],
}


@pytest.mark.slow
@pytest.mark.ci_cases("chain", "gossip")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", ASYNC, "gossip"])
def test_healthy_replicas_are_all_counted_on_every_node(mode: str) -> None:
    cluster = cluster_with(mode, 4)
    for node in cluster.hosts:
        client = Client(cluster, node)
        assert client("SET fast:k 1", "WAIT 2 0", "WAITAOF 1 2 0") == b"+OK\r\n:2\r\n*2\r\n:1\r\n:2\r\n"
        assert client("WAIT 0 0") == b":2\r\n"
        assert client("WAIT 3 10") == b":2\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("is_proxied", [False, True])
def test_every_kind_of_write_is_awaited(is_proxied: bool) -> None:
    cluster = cluster_with(ASYNC, 5)
    primary, *backups = replicas(cluster)
    node = outsider(cluster) if is_proxied else primary
    for kind, commands in WRITES.items():
        if is_proxied and kind == "script in a transaction":
            continue  # Only a replica runs it.
        client = Client(cluster, node)
        assert Client(cluster, node)("RPUSH fast:list 1").startswith(b":")
        cluster.cut = {(primary, backup) for backup in backups}
        assert b"-" not in client(*commands), kind
        assert client("WAIT 1 10", "WAITAOF 1 1 10") == b":0\r\n*2\r\n:1\r\n:0\r\n", kind
        assert client("WAIT 2 0") == b"", kind
        cluster.cut.clear()
        assert client(run_ms=400) == b":2\r\n", kind


@pytest.mark.slow
def test_gossip_write_is_awaited_until_it_has_spread() -> None:
    cluster = cluster_with("gossip")
    client = Client(cluster, 1)
    separate(cluster, 1, (3,))
    separate(cluster, 2, (3,))
    assert client("INCR fast:k", "WAIT 2 10", "WAIT 2 0") == b":1\r\n:1\r\n"
    cluster.cut.clear()
    assert client(run_ms=1500) == b":2\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_dead_replica_is_awaited_until_the_timeout_or_its_return(mode: str) -> None:
    cluster = cluster_with(mode)
    cluster.kill(3)
    cluster.run(5000)
    client = Client(cluster, 1)
    assert client("SET fast:k 1", "WAIT 1 0", "WAITAOF 1 2 1500", run_ms=1400) == b"+OK\r\n:1\r\n"
    assert client("WAIT 2 0", run_ms=6000) == b"*2\r\n:1\r\n:1\r\n"
    cluster.start(3)
    assert client(run_ms=5000) == b":2\r\n"


def test_silent_replica_is_awaited() -> None:
    cluster = settled_cluster(Cluster(3))
    leader = cluster.elect()
    separate(cluster, leader % 3 + 1, (1, 2, 3))
    client = Client(cluster, leader)
    assert client("SET k 1", "WAIT 1 0", "WAIT 2 0", run_ms=700) == b"+OK\r\n:1\r\n"
    cluster.cut.clear()
    assert client(run_ms=1500) == b":2\r\n"


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["paxos", "quorum"])
def test_majority_that_cannot_be_counted_further_rejects_a_higher_number(mode: str) -> None:
    reply = Client(cluster_with(mode), 1)("SET fast:k 1", "WAIT 1 0", "WAIT 2 0")
    assert reply.startswith(b"+OK\r\n:1\r\n-ERR keyspace 'fast' (%b) cannot count" % mode.encode())


def test_quorum_below_a_majority_rejects_what_it_cannot_count() -> None:
    cluster = cluster_with("quorum", 4)
    for node in cluster.hosts:
        client = Client(cluster, node)
        assert client("COMITY.AT eventual QUORUM 1 3 SET fast:k 1", "WAIT 2 0") == b"+OK\r\n:2\r\n"
        reply = client("COMITY.AT eventual QUORUM 3 1 SET fast:k 1", "WAIT 0 0", "WAIT 1 0")
        assert reply.startswith(b"+OK\r\n:0\r\n-ERR keyspace 'fast' (quorum) cannot count the replicas")


@pytest.mark.slow
def test_count_is_the_lowest_of_the_groups_that_this_connection_wrote_to() -> None:
    cluster = settled_cluster(Cluster(3))
    assert Client(cluster, 1)("KEYSPACE CREATE one REPLICAS 1 SHARDS 2", run_ms=1500) == b"+OK\r\n"
    for node in cluster.hosts:
        for write in ("SET one:a 1", "MSET a 1 one:a 1", "EVAL redis.call('SET',KEYS[2],1) 2 a one:a"):
            writer = Client(cluster, node)
            assert writer(write, "SELECT 1", "SET a 1", "WAIT 1 50", run_ms=1000).endswith(b"+OK\r\n:0\r\n")
        reader = Client(cluster, node)
        assert reader("EXISTS one:a", "SELECT 1", "SET a 1", "WAIT 2 0").endswith(b"+OK\r\n:2\r\n")


@pytest.mark.slow
@pytest.mark.parametrize("is_proxied", [False, True])
@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
def test_failover_is_reported_only_if_it_lost_the_write(
    is_proxied: bool, is_compacted: bool, is_lost: bool
) -> None:
    cluster = cluster_with(ASYNC, 5)
    primary, *backups = replicas(cluster)
    client = Client(cluster, outsider(cluster) if is_proxied else primary)
    if is_lost:
        separate(cluster, primary, tuple(backups))
    assert client("SET fast:k 1") == b"+OK\r\n"
    separate(cluster, primary, tuple(cluster.hosts))
    cluster.run(4000)
    assert Client(cluster, backups[0])(*["INCR fast:n"] * 3) == b":1\r\n:2\r\n:3\r\n"
    cluster.cut.clear()
    cluster.run(3000)
    if is_compacted:
        for host in cluster.hosts.values():
            if replica := host.router.replicas.get(host.router.by_name[b"fast"].number):
                replica.core.compact_all(replica.machine.applied)
    assert client("EXISTS fast:k", "SET fast:later 1") == b":%d\r\n+OK\r\n" % (not is_lost)
    for _ in range(2):
        assert client("WAITAOF 1 2 0") == (b"*2\r\n:0\r\n:0\r\n" if is_lost else b"*2\r\n:1\r\n:2\r\n")
    assert client("SET fast:k 1", "WAIT 2 0") == b"+OK\r\n:2\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(("name", "change"), [("fast", "REPLICATION chain"), ("default", "SHARDS 2")])
def test_writes_are_followed_to_the_group_that_they_migrated_to(name: str, change: str) -> None:
    cluster = cluster_with("raft")
    client = Client(cluster, 1)
    assert client(f"SET {name}:k 1") == b"+OK\r\n"
    assert Client(cluster, 2)(f"KEYSPACE ALTER {name} {change} REPLICAS 2", run_ms=4000) == b"+OK\r\n"
    assert client("WAIT 2 20") == b":1\r\n"


def fail_over(cluster: Cluster) -> None:
    """Replace the primary of `fast`, which loses the writes that its backups lack."""
    primary, backup, _ = replicas(cluster)
    separate(cluster, primary, tuple(cluster.hosts))
    cluster.run(4000)
    for _ in range(10):  # Other entries take the place of the lost ones.
        assert Client(cluster, backup)("INCR fast:n", run_ms=2).startswith(b":")
    cluster.cut.clear()
    cluster.run(3000)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["SHARDS 2", "REPLICATION raft"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_migration_does_not_hide_a_lost_write(change: str, is_lost: bool) -> None:
    cluster = cluster_with(ASYNC, 5)
    primary, *backups = replicas(cluster)
    client, admin = Client(cluster, primary), Client(cluster, backups[0])
    if is_lost:
        separate(cluster, primary, tuple(backups))
    assert client("SET fast:k 1") == b"+OK\r\n"
    if is_lost:
        fail_over(cluster)
    assert admin(f"KEYSPACE ALTER fast {change}", run_ms=4000) == b"+OK\r\n"
    assert client("EXISTS fast:k") == b":%d\r\n" % (not is_lost)
    for _ in range(2):
        assert client("WAIT 2 0") == (b":0\r\n" if is_lost else b":2\r\n")
    assert client("SET fast:k 1", "WAIT 2 0") == b"+OK\r\n:2\r\n"


class LossyCluster(Cluster):
    """A cluster whose groups from the ID `silent_from` on cannot replicate the value `precious`."""

    silent_from = 1 << 32

    def turned(self, node: int, turn: Turn) -> None:
        for _, envelopes in turn.frames:
            envelopes[:] = [
                (number, kind, body)
                for number, kind, body in envelopes
                if number < self.silent_from or kind != messages.KIND_CORE or b"precious" not in bytes(body)
            ]


@pytest.mark.slow
def test_copy_that_an_asynchronous_group_has_lost_is_not_confirmed() -> None:
    cluster = LossyCluster(5)
    cluster_with("raft", cluster=settled_cluster(cluster))
    client = Client(cluster, 1)
    assert client("SET fast:k precious") == b"+OK\r\n"
    cluster.silent_from = cluster.hosts[1].router.by_name[b"fast"].number + 1
    assert Client(cluster, 2)(f"KEYSPACE ALTER fast REPLICATION {ASYNC}", run_ms=4000) == b"+OK\r\n"
    fail_over(cluster)
    assert client("EXISTS fast:k", "WAIT 2 0") == b":0\r\n:0\r\n"
    assert client("SET fast:k 1", "WAIT 2 0") == b"+OK\r\n:2\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("primary-backup OPTION mode async")
@pytest.mark.parametrize("mode", ["raft", ASYNC])
def test_keys_that_a_new_keyspace_has_taken_are_counted_there(mode: str) -> None:
    cluster = settled_cluster(Cluster(3))
    client = Client(cluster, 1)
    assert client("SET fast:k 1") == b"+OK\r\n"
    assert client("KEYSPACE CREATE empty REPLICAS 1", "WAIT 2 0", run_ms=1500) == b"+OK\r\n:2\r\n"
    assert client(f"KEYSPACE CREATE fast REPLICAS 2 REPLICATION {mode}", run_ms=1500) == b"+OK\r\n"
    assert client("WAIT 1 0", "WAIT 2 0") == b":1\r\n:1\r\n"
    assert client("WAIT 2 0") == b":0\r\n"
    assert client("SET other 1", "WAIT 2 0") == b"+OK\r\n:2\r\n"


@pytest.mark.slow
def test_asynchronous_wait_ends_like_any_blocking_command() -> None:
    cluster = cluster_with(ASYNC)
    node = replicas(cluster)[0]
    client, other, host = Client(cluster, node), Client(cluster, node % 3 + 1), cluster.hosts[node]
    client_id = int(client("CLIENT ID")[1:])
    assert client("SET fast:k 1", "WAIT 3 0", "PING", run_ms=6000) == b"+OK\r\n"
    assert b" flags=b " in other(f"CLIENT LIST ID {client_id}")
    assert b"blocked_clients:1\r\n" in Client(cluster, node)("INFO clients")
    assert other(f"CLIENT UNBLOCK {client_id}") == b":1\r\n"
    assert client("WAIT 3 0") == b":2\r\n+PONG\r\n"
    assert other(f"CLIENT UNBLOCK {client_id} ERROR") == b":1\r\n"
    assert client().startswith(b"-UNBLOCKED")
    assert client("MULTI", "WAIT 3 0", "WAIT 2 0", "EXEC").endswith(b"*2\r\n:2\r\n:2\r\n")
    assert client("EVAL return(redis.call('WAIT',3,0)) 1 fast:k") == b":0\r\n"
    assert client("WAIT 3 0") == b""
    host.client_input.on_disconnect(client.number)
    assert not host.waits.waits


def test_byzantine_keyspace_counts_its_replicas() -> None:
    cluster = ByzantineCluster(open_=True)
    cluster.run(3000)
    assert Client(cluster, 1)("SET vault:k 1", "WAIT 3 0") == b"+OK\r\n:3\r\n"
    cluster.kill(4)
    assert Client(cluster, 1)("SET vault:k 2", "WAIT 3 100", run_ms=300) == b"+OK\r\n:2\r\n"


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("WAIT x 0", b"value is not an integer or out of range"),
        ("WAIT 1 x", b"timeout is not an integer or out of range"),
        ("WAIT 1 9223372036854775807", b"timeout is out of range"),
        ("WAITAOF 1 1 -1", b"timeout is negative"),
        ("WAITAOF -1 1 0", b"value is out of range, value must between 0 and 1"),
        ("WAITAOF 1 -1 0", b"value is out of range, must be positive"),
    ],
)
def test_invalid_arguments_get_the_errors_of_redis(command: str, error: bytes) -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert Client(cluster, 1)(command) == b"-ERR %b\r\n" % error
