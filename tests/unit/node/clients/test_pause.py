"""CLIENT PAUSE WRITE holds up every way to write and no way to read, at a replica and at a gateway."""

from hashlib import sha1

import pytest
from tests.support.distant_cluster import DistantCluster
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster
from tests.support.shared_processes import SharedProcesses

pytestmark = pytest.mark.slow

WRITER = "return redis.call('SET', KEYS[1], 'new')"
READER = "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])"
LIBRARY = """#!lua name=library
redis.register_function('write', function(keys) return redis.call('SET', keys[1], 'new') end)
redis.register_function{function_name='read', callback=function() return 1 end, flags={'no-writes'}}"""

WRITES = [
    ([], ["SET k:a new"]),
    ([], ["GET k:a", "SET k:a new"]),
    ([], ["TTL k:a", "SET k:a new"]),
    ([], ["GET k:b", "GET k:c", "GET k:d", "SET k:a new", "GET k:b"]),
    ([], ["COMITY.AT eventual SET k:a new"]),
    ([], ["PUBLISH news 1"]),
    ([], ["SPUBLISH news 1"]),
    ([], ["SWAPDB 1 2"]),
    ([], ["FUNCTION FLUSH"]),
    ([], [["FUNCTION", "LOAD", LIBRARY]]),
    (["KEYSPACE CREATE dropped"], ["KEYSPACE DROP dropped DELETE"]),
    ([], ["FLUSHDB"]),
]
"""What a client sends before the pause, and during it."""
LOGGED_WRITES = [
    ([], ["MSET k:a new k:b new k:c new"]),
    ([], ["CLIENT ONCE one 1 SET k:a new"]),
    ([], ["MULTI", "SET k:a new", "EXEC"]),
    (["MULTI", "SET k:a new"], ["EXEC"]),
    (["MULTI", "SET k:a new"], ["CLIENT ONCE two 1 EXEC"]),
    (["WATCH k:b", "MULTI", "SET k:a new", "SET k:c new"], ["GET k:a", "EXEC"]),
    (["MULTI", "PUBLISH news 1"], ["EXEC"]),
    (["MULTI", ["EVAL", WRITER, 1, "k:a"]], ["EXEC"]),
    ([], [["EVAL_RO", READER, 1, "k:a"], *[["EVAL", WRITER, 1, "k:a"]] * 3]),
    ([], ["FCALL write 1 k:a"]),
    (["RPUSH k:list job"], ["BLPOP k:list 0"]),
]
READS = ["GET k:a", "TTL k:a", "DBSIZE", "FUNCTION LIST", "KEYSPACE LIST", "PING"]
LOGGED_READS = [
    "MGET k:a k:b k:c",
    *("WATCH k:a", "MULTI", "GET k:a", "TTL k:b", "GET k:c", "EXEC"),
    *("FCALL read 1 k:a", "FCALL_RO read 1 k:a"),
    ["EVAL_RO", "return 1", 1, "k:a"],
    ["EVAL", READER, 1, "k:a"],
    ["EVALSHA", sha1(READER.encode()).hexdigest(), 1, "k:a"],
]


def succeed(replies, commands):
    return len(replies) == len(commands) and not any(isinstance(reply, str) for reply in replies)


@pytest.mark.ci_cases("NODES 1", "NODES 1 REPLICATION quorum")
@pytest.mark.parametrize(
    "options", ["NODES 1", "NODES 2", "NODES 1,2 SHARDS 4", "NODES 1 REPLICATION quorum"]
)
def test_pause_holds_up_all_writes_and_no_reads(options):
    cluster, has_log = started(2), "quorum" not in options
    cluster.run(1500)
    admin = Client(cluster)
    setup = [f"KEYSPACE CREATE k REPLICAS 1 {options}", ["FUNCTION", "LOAD", LIBRARY]]
    assert succeed(admin.pipeline(*setup), setup)
    cluster.run(1500)
    for before, during in [*LOGGED_WRITES, *WRITES] if has_log else WRITES:
        client = Client(cluster)
        assert succeed(client.pipeline("SET k:a old", *before)[1:], before)
        assert admin("CLIENT PAUSE 60000 WRITE") == OK
        early = client.pipeline(*during, within_ms=20)
        assert (admin("GET k:a"), len(early) < len(during)) == (b"old", True), during
        assert not cluster.hosts[1].clients.connections[client.connection].outstanding, during
        assert admin("CLIENT UNPAUSE") == OK
        assert succeed(early + client.receive(len(during) - len(early)), during), during
    reads = ["CLIENT PAUSE 60000 WRITE", *READS, *(LOGGED_READS if has_log else ())]
    assert succeed(admin.pipeline(*reads), reads)


@pytest.mark.soak_after_first
@pytest.mark.parametrize("options", ["", "SHARDS 4", "REPLICATION engine URL simulated://k"])
def test_paused_replica_holds_up_the_commands_that_a_gateway_proxies(options):
    cluster = started(2)
    cluster.run(1500)
    admin, client = Client(cluster, 2), Client(cluster)
    assert admin(f"KEYSPACE CREATE k REPLICAS 1 NODES 2 {options}") == admin("COMITY.SCOPE NODE") == OK
    cluster.run(1500)
    reads = ["MGET k:a k:b k:c", "MULTI", "GET k:b", "TTL k:c", ["EVAL", READER, 1, "k:a"], "EXEC"]
    for commands in (
        ["SET k:a new"],
        [["EVAL", WRITER, 1, "k:a"]],
        ["MULTI", "SET k:a new", "EXEC"],
        ["MULTI", "SET k:a new", "CLIENT ONCE one 1 EXEC"],
        ["MULTI", ["EVAL", WRITER, 1, "k:a"], "EXEC"],
        ["MULTI", "SET k:a new", "SET k:b new", "SET k:c new", "EXEC"],
        ["MSET k:a new k:b new k:c new"],
        ["RENAME k:b k:a"],
        [["EVAL", WRITER, 3, "k:a", "k:b", "k:c"]],
    ):
        assert admin.pipeline("SET k:a old", "CLIENT PAUSE 60000 WRITE") == [OK, OK]
        assert client.pipeline("MULTI", "GET k:a", "EXEC")[-1] == [b"old"]
        early = client.pipeline(*commands, within_ms=50)
        assert succeed(Client(cluster).pipeline(*reads, within_ms=200), reads), commands
        assert admin.pipeline("GET k:a", "CLIENT UNPAUSE") == [b"old", OK], commands
        assert succeed(early + client.receive(), commands)
        assert admin("GET k:a") == b"new"


def test_pause_of_all_commands_holds_up_a_transaction_that_reads():
    cluster = started(1)
    admin, client = Client(cluster), Client(cluster)
    client.pipeline("MULTI", "GET k")
    assert admin("CLIENT PAUSE 100") == OK
    assert client.pipeline("EXEC", within_ms=50) == []
    assert client.receive() == [[None]]


def test_malformed_commands_fail_during_a_pause():
    client = Client(started(1))
    assert client("CLIENT PAUSE 60000 WRITE") == OK
    for command in ("SET k", "EVAL", "FUNCTION", "EXEC", "COMITY.AT eventual FCALL", "UNKNOWN"):
        assert client(command).startswith("ERR")


@pytest.mark.ci_cases("SHARDS 4", "REPLICATION gossip")
@pytest.mark.parametrize("options", ["", "SHARDS 4", "REPLICAS 1", "REPLICATION gossip"])
def test_pause_holds_up_the_writers_of_every_node_and_ends_at_any(options):
    cluster = settled_cluster(Cluster(3))
    admin, writers = Client(cluster), [Client(cluster, node) for node in cluster.hosts]
    assert admin(f"KEYSPACE CREATE k {options}") == OK
    assert admin("CLIENT PAUSE 60000 WRITE") == OK
    assert [each.pipeline("INCR k:n", within_ms=100) for each in writers] == [[], [], []]
    assert Client(cluster, 3)("GET k:n") is None
    assert Client(cluster, 2)("CLIENT UNPAUSE") == OK
    assert all(each.receive() for each in writers)
    assert admin("GET k:n") == b"3"


@pytest.mark.parametrize("write", ["MSET k:a 1", "MSET k:a 1 other 1"])
def test_pause_returns_only_after_the_writes_in_progress(write):
    cluster = settled_cluster(Cluster(3))
    admin, writer = Client(cluster), Client(cluster, 2)
    assert admin("KEYSPACE CREATE k REPLICAS 2 NODES 2,3") == OK
    cluster.cut = {(2, 3), (3, 2)}
    assert writer.pipeline(write, within_ms=10) == []
    assert admin.pipeline("CLIENT PAUSE 60000 WRITE", within_ms=100) == []
    cluster.cut.clear()
    assert admin.receive() == [OK]
    assert cluster.received(2, writer.connection) == b"+OK\r\n"


@pytest.mark.parametrize("pop", ["BLMOVE k:q j:d LEFT LEFT 0", "BLPOP j:none k:q 0"])
def test_blocking_command_in_progress_takes_nothing_during_a_pause(pop):
    cluster = settled_cluster(DistantCluster(3))
    admin, worker, reader = Client(cluster), Client(cluster, 2), Client(cluster, 3)
    for keyspace in ("k REPLICAS 1 NODES 3", "j REPLICAS 1 NODES 1"):
        assert admin(f"KEYSPACE CREATE {keyspace}") == OK
    cluster.run(1000)
    for head_start in range(1, 7):
        assert admin("RPUSH k:q job") == 1
        cluster.delays_frames = True
        worker.send(pop)
        for _ in range(head_start):
            cluster.hop()
        admin.send("CLIENT PAUSE 60000 WRITE")
        while not (reply := cluster.received(1, admin.connection)):
            cluster.hop()
        reader.send("COMITY.AT eventual LLEN k:q")
        cluster.delays_frames = False
        cluster.hop()
        cluster.run(6000 if head_start == 1 else 200)  # Once beyond the request deadline.
        assert (reply, reader.receive()) == (b"+OK\r\n", [admin("LLEN k:q")]), head_start
        assert admin("CLIENT UNPAUSE") == OK
        assert worker.receive() in ([b"job"], [[b"k:q", b"job"]]), head_start


def test_node_that_restarts_during_a_pause_is_paused_too():
    cluster = settled_cluster(Cluster(3))
    assert Client(cluster)("CLIENT PAUSE 8000 WRITE") == OK
    cluster.kill(3)
    cluster.start(3)
    cluster.run(4000)
    writer = Client(cluster, 3)
    assert writer.pipeline("INCR n", within_ms=3000) == []
    assert writer.receive() == [1]


def test_pause_is_rejected_with_a_member_down_unless_it_is_for_one_node():
    cluster = settled_cluster(Cluster(3))
    cluster.kill(3)
    cluster.run(4000)
    admin, writer = Client(cluster), Client(cluster)
    assert admin("CLIENT PAUSE 60000 WRITE").startswith("ERR CLIENT PAUSE needs every member, but node 3")
    assert writer("INCR n") == 1
    assert admin.pipeline("COMITY.SCOPE NODE", "CLIENT PAUSE 60000 WRITE") == [OK, OK]
    assert (writer.pipeline("INCR n", within_ms=100), Client(cluster, 2)("INCR n")) == ([], 2)
    assert (admin("CLIENT UNPAUSE"), writer.receive()) == (OK, [3])


def test_member_that_does_not_answer_leaves_the_outcome_unknown():
    cluster = settled_cluster(Cluster(3))
    cluster.cut = {(1, 3), (3, 1)}
    admin = Client(cluster)
    for command in ("CLIENT PAUSE 60000 WRITE", "CLIENT UNPAUSE"):
        assert admin(command).startswith("INDETERMINATE no answer from node 3")


def test_disposable_process_pauses_only_itself_and_only_if_asked_to():
    (process,) = SharedProcesses().start()
    assert "cannot reach a backend's other processes" in str(process.ask("CLIENT", "PAUSE", 10))
    process.client(("COMITY.SCOPE", "NODE"), ("CLIENT", "PAUSE", 60_000))
    assert b"paused_actions:all" in process.ask("INFO", "clients")
