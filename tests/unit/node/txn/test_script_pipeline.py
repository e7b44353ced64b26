"""The scripts of a pipeline, and of several connections, share log entries and keep their order."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.node.txn.commit import one_group
from comity.store.engines.memory import MemoryEngine
from comity.store.machine.state_machine import StateMachine
from comity.store.old_formats import WITH_SCRIPT_CLOCKS
from comity.store.payloads.batches import encode_batch, encode_proposal
from comity.store.scripts.effects import ANY_DELETION, encode_effects
from comity.store.scripts.overlay import Overlay

INCREMENT = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n")


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


def integers(numbers):
    return b"".join(b":%d\r\n" % number for number in numbers)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
def test_pipelined_scripts_share_one_log_entry(cluster, node):
    machine = cluster.hosts[node].default.machine
    before = machine.applied
    assert cluster.call(node, *[INCREMENT] * 200) == integers(range(1, 201))
    assert machine.applied == before + 1


def test_scripts_of_many_connections_on_one_key_share_one_log_entry(cluster):
    host, clients = cluster.hosts[2], [cluster.connect(2) for _ in range(64)]
    before = host.default.machine.applied
    for client in clients:
        host.client_input.on_data(client, encode(INCREMENT))
    cluster.turn(2)
    cluster.run(10)
    assert b"".join(cluster.received(2, client) for client in clients) == integers(range(1, 65))
    assert host.default.machine.applied == before + 1


def test_batch_logs_merged_writes_unless_notifications_are_on(cluster, monkeypatch):
    logged = []
    monkeypatch.setattr(
        one_group, "encode_effects", lambda *args: logged.append(args[1]) or encode_effects(*args)
    )
    assert cluster.call(1, *[INCREMENT] * 40) == integers(range(1, 41))
    assert logged == [[[b"INCRBY", b"n", b"40"]]]
    assert cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", "KA")) == b"+OK\r\n"
    subscriber = cluster.connect(2)
    cluster.send(2, subscriber, ("SUBSCRIBE", "__keyspace@0__:n"))
    assert cluster.call(1, *[INCREMENT] * 40) == integers(range(41, 81))
    cluster.run(100)
    assert cluster.received(2, subscriber).count(b"incrby") == 40


@pytest.mark.slow
@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_merged_writes_reach_every_replica_after_an_alter_and_a_restart(cluster, mode, monkeypatch):
    logged = []
    monkeypatch.setattr(
        one_group, "encode_effects", lambda *args: logged.append(len(args[1])) or encode_effects(*args)
    )
    text = (
        "redis.call('LPUSH', KEYS[1], redis.call('HINCRBY', KEYS[3], 'n', 1)) "
        "return tonumber(redis.call('RPOPLPUSH', KEYS[1], KEYS[2]))"
    )
    move = ("EVAL", text, 3, "k:{q}wait", "k:{q}done", "k:{q}meta")
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", mode), within_ms=5000) == b"+OK\r\n"
    cluster.run(500)
    for node in (1, 2, 3):
        assert cluster.call(node, *[move] * 20, within_ms=5000) == integers(
            range(20 * node - 19, 20 * node + 1)
        )
        if node == 1:
            assert cluster.call(1, ("KEYSPACE", "ALTER", "k", "SHARDS", 2), within_ms=5000) == b"+OK\r\n"
        elif node == 2:
            cluster.kill(3)
            cluster.start(3)
        cluster.run(5000)
    assert logged == [43] * 3  # Of 80 writes, the 40 to the list that ends up empty stay unmerged.
    expected = b"*60\r\n" + b"".join(b"$%d\r\n%d\r\n" % (len(str(n)), n) for n in range(60, 0, -1))
    for node in (1, 2, 3):
        assert cluster.call(node, ("LRANGE", "k:{q}done", 0, -1), within_ms=5000) == expected


@pytest.mark.slow
def test_merged_writes_leave_out_those_of_an_aborted_script(cluster):
    long = ("EVAL", "local n = redis.call('INCR', 'n') for _ = 1, 4e6 do end return n", 0)
    client = cluster.connect(1)
    cluster.send(1, client, *[INCREMENT] * 40, long, ("GET", "n"))
    cluster.run(200)
    assert cluster.received(1, client) == integers(range(1, 42)) + b"$2\r\n41\r\n"


def test_turn_that_commits_a_batch_sends_its_replies_before_the_next_batch_runs(monkeypatch):
    cluster = settled_cluster(Cluster(3, fast_path=False))
    host, first, second = cluster.hosts[1], cluster.connect(1), cluster.connect(1)
    host.client_input.on_data(first, encode(INCREMENT) * 20)
    host.speculator.tick()
    host.client_input.on_data(second, encode(INCREMENT))
    sent, run = [], host.scripts.lua.run
    monkeypatch.setattr(
        host.scripts.lua, "run", lambda *args: sent.append(cluster.received(1, first)) or run(*args)
    )
    cluster.turn(1)
    cluster.run(10)
    assert sent == [integers(range(1, 21))]
    assert cluster.received(1, second) == b":21\r\n"


@pytest.mark.slow
def test_pipeline_keeps_its_order_around_errors_commands_and_a_long_script(cluster):
    long = ("EVAL", "local n = redis.call('INCR', 'n') for _ = 1, 4e6 do end return n", 0)
    missing = ("EVALSHA", "0" * 40, 0)
    client = cluster.connect(1)
    cluster.send(
        1, client, INCREMENT, INCREMENT, missing, INCREMENT, ("INCR", "n"), INCREMENT, long, INCREMENT
    )
    cluster.run(200)
    error = b"-NOSCRIPT No matching script. Please use EVAL.\r\n"
    assert cluster.received(1, client) == integers([1, 2]) + error + integers(range(3, 8))


@pytest.mark.slow
def test_conflicting_pipelines_on_all_nodes_run_each_script_once_and_in_order(cluster):
    clients = [(node, cluster.connect(node)) for node in (1, 2, 3) for _ in range(2)]
    for node, client in clients:
        cluster.hosts[node].client_input.on_data(client, encode(INCREMENT) * 50)
        cluster.hosts[node].speculator.tick()  # All run on the same state, so all but one conflict.
    for node in (1, 2, 3):
        cluster.turn(node)
    cluster.run(200)
    results = [[int(line[1:]) for line in cluster.received(*client).split()] for client in clients]
    assert all(numbers == sorted(numbers) for numbers in results)
    assert sorted(number for numbers in results for number in numbers) == list(range(1, 301))


def test_pipelined_script_is_checked_against_the_acl(cluster):
    assert cluster.call(1, ("ACL", "SETUSER", "app", "on", ">pw", "~n", "+@all")) == b"+OK\r\n"
    client = cluster.connect(1)
    cluster.send(1, client, ("AUTH", "app", "pw"), INCREMENT, ("EVAL", "return 7", 1, "secret"), INCREMENT)
    cluster.run(200)
    replies = cluster.received(1, client).split(b"\r\n")
    assert [reply[:7] for reply in replies] == [b"+OK", b":1", b"-NOPERM", b":2", b""]


@pytest.mark.parametrize(
    ("version", "reply"), [(WITH_SCRIPT_CLOCKS - 1, b"*-1\r\n"), (WITH_SCRIPT_CLOCKS, b"+OK\r\n")]
)
def test_read_of_a_missing_key_ignores_deletions_only_in_the_new_format(version, reply):
    effects = encode_effects([(b"k", 0, ANY_DELETION)], [[b"SET", b"k", b"new"]], 1)
    commands = [[b"SET", b"k", b"old"], [b"DEL", b"k"], effects, effects]
    entry = encode_proposal(1, [encode_batch(1, 1, 1, 0, 2, commands)], version)
    (answer,) = StateMachine(1, MemoryEngine()).apply(1, 1, entry)
    assert answer.replies[2:] == [reply, b"*-1\r\n"]


@pytest.mark.slow
def test_proxied_pipeline_shares_log_entries_and_keeps_scripts_read_only():
    cluster = settled_cluster(Cluster(4))
    create = ("KEYSPACE", "CREATE", "q", "REPLICATION", "raft", "REPLICAS", 3)
    assert cluster.call(1, create, within_ms=5000) == b"+OK\r\n"
    cluster.run(1000)
    node = next(node for node, host in cluster.hosts.items() if host.router.proxies)
    machine = cluster.hosts[node % 4 + 1].router.by_name[b"q"].machine
    before, client, increment = machine.applied, cluster.connect(node), (*INCREMENT[:3], "q:n")
    cluster.send(node, client, *[increment] * 100, ("EVAL_RO", *increment[1:]))
    cluster.run(50)
    assert cluster.received(node, client).startswith(integers(range(1, 101)) + b"-ERR Write commands")
    assert machine.applied == before + 2


@pytest.mark.slow
def test_transaction_with_a_script_runs_on_a_node_without_a_replica():
    cluster = settled_cluster(Cluster(3))
    assert (
        cluster.call(1, ("KEYSPACE", "CREATE", "q", "REPLICAS", 1, "NODES", 3), within_ms=5000) == b"+OK\r\n"
    )
    cluster.run(1000)
    client, increment = cluster.connect(1), (*INCREMENT[:3], "q:n")
    transaction = ("MULTI",), ("INCR", "q:n"), increment, ("EXEC",)
    cluster.send(1, client, *transaction, ("WATCH", "q:n"), increment, *transaction, ("GET", "q:n"))
    cluster.run(500)
    replies = cluster.received(1, client).replace(b"+QUEUED\r\n", b"").replace(b"+OK\r\n", b"")
    assert replies == b"*2\r\n" + integers([1, 2, 3]) + b"*-1\r\n$1\r\n3\r\n"


def test_script_forms_of_a_restricted_user_are_checked_monitored_and_tracked(cluster, monkeypatch):
    opened, open_draft = set(), Overlay.open_draft
    monkeypatch.setattr(Overlay, "open_draft", lambda self, key: opened.add(key) or open_draft(self, key))
    assert cluster.call(1, ("ACL", "SETUSER", "app", "on", ">pw", "~a*", "+@all", "-del")) == b"+OK\r\n"
    monitor, client = cluster.connect(1), cluster.connect(1)
    cluster.send(1, monitor, ("MONITOR",))
    cluster.send(1, client, ("HELLO", 3, "AUTH", "app", "pw"), ("CLIENT", "TRACKING", "ON"))
    cluster.run(200)
    cluster.received(1, client)
    calls = ["INCR a", "DEL a", "GET secret", "RPUSH a2 x", "RPOPLPUSH a2 secret", "HGET a3 f"]
    text = ",".join("redis.pcall('" + "','".join(call.split()) + "')" for call in calls)
    cluster.send(1, client, ("EVAL", f"return {{{text}}}", 0))
    cluster.run(50)
    denied = b"-ERR ACL"
    replies = [reply[: len(denied)] for reply in cluster.received(1, client).split(b"\r\n")[1:-1]]
    assert replies == [b":1", denied, denied, b":1", denied, b"_"]
    assert opened == {b"a", b"a2", b"a3"}
    lines = cluster.received(1, monitor).replace(b'"', b"").decode().splitlines()
    assert [line.partition("lua] ")[2] for line in lines if "lua] " in line] == calls
    assert cluster.call(1, ("MSET", "a3", 1, "secret", 1)) == b"+OK\r\n"
    cluster.run(20)
    assert cluster.received(1, client) == b">2\r\n$10\r\ninvalidate\r\n" + encode(("a3",))
