"""A whole small transaction skips the queue, and its client and the statistics cannot tell."""

import random
from itertools import permutations

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import encode

from comity.formats.requests import RequestParser
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.request_memory import SMALL_BYTES
from comity.node.txn.retries import Retries
from comity.node.txn.route.direct import DirectTransactions

QUEUED = b"QUEUED"
DIRECT = (
    "SET {} 7",
    "set {} text",
    "INCR {}",
    "GET {}",
    "DEL {} {}",
    "LPUSH {}l a",
    "RPOP {}l",
    "HGET {}h f",
    "PUBLISH {} x",
)
OTHERS = ("PING", "GET {} extra", "MULTI", "EXEC", "SELECT 0", "SPUBLISH {} x", "LRANGE {}l 0 -1", "NOSUCH")
BETWEEN = ("WATCH {}", "HELLO 3", "AUTH limited secret", "RESET", "CLIENT REPLY SKIP", "GET {}", "INCR {}")


def chunk(*commands):
    return b"".join(encode(each.split() if isinstance(each, str) else each) for each in commands)


def is_direct(client, *commands, last="EXEC"):
    """Send a transaction, and return whether it has skipped the queue."""
    client.send("MULTI", *commands, last)
    return client.cluster.hosts[client.node].clients.connections[client.connection].is_plain


def run_clients(seed, keyspaces, node):
    """Run a random workload. Return how many transactions have skipped the queue, and what can be seen."""
    rng, cluster, skipped = random.Random(seed), started(keyspaces=keyspaces), 0
    host = cluster.hosts[node]
    assert Client(cluster)("ACL SETUSER limited on >secret ~k0* &k0 +@all") == OK
    cluster.run(100)
    clients = [cluster.connect(node) for _ in range(5)]
    listener = Client(cluster, 3)
    listener("PSUBSCRIBE *")
    keys = [f"{prefix}k{n}" for prefix in ("", *(f"{name}:" for name in keyspaces[1:])) for n in (0, 1)]

    def some(templates):
        return rng.choice(templates).format(rng.choice(keys), rng.choice(keys))

    for step in range(120):
        queued = [some(OTHERS if rng.random() < 0.1 else DIRECT) for _ in range(rng.choice((0, 1, 1, 2, 3)))]
        last = "exec" if step % 3 else f"CLIENT ONCE me {step} EXEC"
        data, client = chunk("MULTI", *queued, last), rng.choice(clients)
        for part in rng.choice(
            ([data], [data], [data, data], [data[:20], data[20:]], [chunk(some(BETWEEN))])
        ):
            host.client_input.on_data(client, part)
            connection = host.clients.connections[client]
            skipped += connection.is_plain and bool(connection.executing_commands)
        cluster.turn(node)
        cluster.run(12)
    metrics, connections = host.metrics, [*map(host.clients.connections.get, clients)]
    return skipped, {
        "replies": [cluster.received(node, client) for client in clients],
        "messages": cluster.received(3, listener.connection),
        "data": [cluster.call(node, ("DUMP", key + end)) for key in keys for end in ("", "l")],
        "calls": {n: (i.calls, i.rejected, i.failed) for n, i in host.clients.command_index.by_name.items()},
        "latencies": {name: histogram.count for name, histogram in metrics.latency.items()},
        "lookups": (metrics.keyspace_hits, metrics.keyspace_misses, metrics.errors),
        "bytes": [(each.received_bytes, each.sent_bytes) for each in connections],
        "commands": [(each.answered_commands, each.last_command) for each in connections],
    }


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize(("keyspaces", "node"), [(("default",), 1), (("default", "other"), 2)])
@pytest.mark.usefixtures("state_checks")
def test_random_clients_observe_the_same_on_both_paths(monkeypatch, keyspaces, node):
    skipped, observed = run_clients(node, keyspaces, node)
    assert skipped > 15
    monkeypatch.setattr(DirectTransactions, "submit", lambda _, __, declined: declined)
    assert run_clients(node, keyspaces, node) == (0, observed)


def test_all_replies_of_a_restricted_user_leave_together():
    cluster = started()
    assert Client(cluster)("ACL SETUSER app on >secret ~app.* +@all -@dangerous") == OK
    client = Client(cluster, cluster.elect())
    cluster.run(20)
    assert client("AUTH app secret") == OK
    assert is_direct(client, "SET app.a 1", "INCR app.a")
    assert client.receive() == [OK, QUEUED, QUEUED, [OK, 2]]


def test_message_is_published_after_the_commit():
    cluster = started(keyspaces=("default", "other"))
    client, listener = Client(cluster, cluster.elect()), Client(cluster, cluster.elect())
    assert client("SET other:k 0") == OK
    listener("SUBSCRIBE done")
    cluster.cut = set(permutations(cluster.hosts, 2))
    client.send("MULTI", "PUBLISH done 1", "INCR other:k", "EXEC")
    cluster.run(20)
    assert not cluster.received(client.node, client.connection), "the commands were queued one by one"
    assert not cluster.received(listener.node, listener.connection)
    cluster.cut = set()
    assert client.receive() == [OK, QUEUED, QUEUED, [1, 1]]
    assert listener.receive() == [[b"message", b"done", b"1"]]


@pytest.mark.parametrize("rule", ["-multi", "-exec", "-incr", "resetkeys ~a", "-publish", "resetchannels &d"])
def test_transaction_needs_every_permission(rule):
    cluster = started(1)
    client = Client(cluster)
    assert client(f"ACL SETUSER app on >secret ~* &* +@all {rule}") == client("AUTH app secret") == OK
    assert not is_direct(client, "GET a", "INCR b", "PUBLISH c x")
    assert any("NOPERM" in str(reply) for reply in client.receive(5))


@pytest.mark.parametrize("rule", ["+@all", "-exec", "-client|once"])
def test_request_id_needs_the_same_permissions_on_both_paths(rule):
    client = Client(started(1))
    assert client(f"ACL SETUSER app on >secret ~* +@all {rule}") == client("AUTH app secret") == OK
    queued = [client(each) for each in ("MULTI", "INCR a", "CLIENT ONCE me 1 EXEC")]
    assert is_direct(client, "INCR b", last="CLIENT ONCE me 2 EXEC") == (queued[-1] == [1])
    assert client.receive(3) == queued


@pytest.mark.parametrize("last", ["SET k EXEC", "RPUSH ONCE me 1 EXEC", [b"x\r\n$4\r\nEXEC"]])
def test_command_that_only_ends_like_exec_commits_nothing(last):
    client = Client(started(1))
    assert client("SET k 0") == OK
    assert client.pipeline("MULTI", "INCR k", last)[:2] == [OK, QUEUED]
    assert client.pipeline("DISCARD", "GET k") == [OK, b"0"]


@pytest.mark.parametrize("key", [b"k", b""])
def test_watched_key_is_checked(key):
    cluster = started(1)
    client = Client(cluster)
    assert client([b"WATCH", key]) == Client(cluster)([b"SET", key, 1]) == OK
    assert client.pipeline("MULTI", "SET other 1", "EXEC") == [OK, QUEUED, None]


def test_limit_on_queued_commands_applies():
    client = Client(started(1, bounds=NodeLimits(transaction_commands=2)))
    assert client("SET k 0") == OK
    assert client.pipeline("MULTI", *["INCR k"] * 2, "EXEC")[-1] == [1, 2]
    assert client.pipeline("MULTI", *["INCR k"] * 3, "EXEC")[-1].startswith("EXECABORT")


@pytest.mark.slow
def test_keys_of_queued_commands_are_sampled_alike():
    cluster = started(1)
    client, hot_keys = Client(cluster), cluster.hosts[1].clients.sampler.hot_keys
    assert client("SET k 0") == OK
    for _ in range(251):
        assert client.pipeline("MULTI", "INCR a", "INCR b", "EXEC")[0] == OK
    assert {key for _, key in hot_keys._counts} >= {b"a", b"b"}


@pytest.mark.slow
@pytest.mark.parametrize("publications", [0, 1])
def test_transaction_that_has_missed_a_migration_runs_once(monkeypatch, publications):
    outcomes, after_exec = [], Retries.after_direct_exec
    monkeypatch.setattr(
        Retries, "after_direct_exec", lambda *args: outcomes.append(found := after_exec(*args)) or found
    )
    cluster = started()
    admin, client = Client(cluster, leader := cluster.elect()), Client(cluster, leader % 3 + 1)
    assert admin("KEYSPACE CREATE k") == client("SET k:count 0") == OK
    cluster.cut = {pair for pair in permutations(cluster.hosts, 2) if client.node in pair}
    listener = Client(cluster, client.node)
    listener("SUBSCRIBE done")
    client.send("MULTI", "INCR k:count", *["PUBLISH done 1"] * publications, "EXEC")
    admin.send("KEYSPACE ALTER k SHARDS 2")
    cluster.run(1500)
    cluster.cut = set()
    assert client.receive(3 + publications) == [OK, *[QUEUED] * (1 + publications), [1] * (1 + publications)]
    assert client("GET k:count") == b"1"
    assert cluster.received(listener.node, listener.connection).count(b"message") == publications
    assert outcomes == [None], "the transaction was not routed again"


@pytest.mark.slow
def test_transaction_waits_for_the_end_of_an_outage():
    cluster = started(bounds=NodeLimits(request_deadline_ns=500_000_000))
    client = Client(cluster, cluster.elect() % 3 + 1)
    assert client("CONFIG SET comity-outage wait") == client("SET k 0") == OK
    cluster.run(100)
    cluster.cut = set(permutations(cluster.hosts, 2))
    cluster.run(2500)
    assert is_direct(client, "INCR k")
    cluster.run(1500)
    cluster.cut = set()
    assert client.receive(3, within_ms=8000) == [OK, QUEUED, [1]]
    assert client("GET k") == b"1"


def test_transaction_is_parsed_as_by_the_parser_or_not_at_all():
    rng, accepted, parser = random.Random(0), 0, RequestParser()
    for _ in range(3000):
        commands = [
            [bytes(rng.choices(b"ab+$*1\r\n", k=rng.randrange(4))) for _ in range(rng.randrange(3))]
            for _ in range(rng.randrange(3))
        ]
        data = bytearray(chunk("MULTI", *commands, "EXEC"))
        if rng.random() < 0.5:
            data[rng.randrange(len(data))] = rng.choice(b"ab+$*1\r\n")
        if queued := parser.parse_transaction(bytes(data)):
            accepted += 1
            assert parser.feed(bytes(data)) == [[b"MULTI"], *queued]
        assert parser.accepts_single
    assert accepted > 300


def test_forecast_learns_from_the_replies():
    cluster = started(1)
    client = Client(cluster)
    assert client("HSET small f a") == client(["HSET", "large", "f", b"x" * 2 * SMALL_BYTES]) == 1
    assert client.pipeline("MULTI", "HGET small f", "EXEC")[-1] == [b"a"]
    assert is_direct(client, "HGET large f")
    assert len(client.receive(3)) == 3
    assert not is_direct(client, "HGET large f"), "no room is reserved for the large reply"


def test_transaction_begins_a_new_pipeline():
    cluster = started(1)
    client = Client(cluster)
    assert client("SET k 0") == OK
    (connection := cluster.hosts[1].clients.connections[client.connection]).on_waited()
    assert is_direct(client, "INCR k")
    assert not connection.has_waited, "the commands behind it would not wait for a stalled group"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("last", ["EXEC", "CLIENT ONCE me 1 EXEC"])
@pytest.mark.parametrize("mode", ["WRITE", "ALL"])
def test_transaction_waits_for_the_end_of_a_pause(mode, last):
    client = Client(cluster := started())
    assert client("SET n 0") == OK
    assert is_direct(client, "INCR n")
    assert client.receive(3)[-1] == [1]
    assert Client(cluster).pipeline("COMITY.SCOPE NODE", f"CLIENT PAUSE 200 {mode}") == [OK, OK]
    early = client.pipeline("MULTI", "INCR n", last, within_ms=100)
    assert Client(cluster, 2)("GET n") == b"1"
    assert early + client.receive(3 - len(early)) == [OK, QUEUED, [2]]


def test_monitor_sees_the_whole_transaction():
    client = Client(cluster := started())
    assert client("SET n 0") == OK
    assert is_direct(client, "INCR n")
    assert client.receive(3)[-1] == [1]
    monitor = Client(cluster)
    assert monitor("MONITOR") == OK
    assert client.pipeline("MULTI", "INCR n", "EXEC")[-1] == [2]
    assert [line.split(b'"')[1] for line in monitor.receive(3)] == [b"MULTI", b"INCR", b"EXEC"]
