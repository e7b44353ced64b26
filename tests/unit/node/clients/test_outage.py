"""With `comity-outage wait`, clients see silence or a closed connection, and no command runs twice."""

import random
from itertools import permutations

import pytest
from msgspec.structs import replace
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster

from comity.node.clients.waits import IN_LINE
from comity.node.runtime.config import NodeLimits
from comity.units import SECOND_NS
from comity.version import ALLOW_ANY_ORDER, ASK_FOR_ERRORS

QUEUED = b"QUEUED"
INCR = "return redis.call('INCR', KEYS[1])"
ADD_USER = "ACL SETUSER app on >secret ~* &* +@all -keys"
LIMIT_MS = 15_000


class Impatient(Cluster):
    def configured(self, config):
        return replace(config, outage_limit_ns=LIMIT_MS * 1_000_000)


def waiting_cluster(*commands, deadline_s=1):
    cluster = Impatient(3, bounds=NodeLimits(request_deadline_ns=deadline_s * SECOND_NS))
    cluster.elect()
    cluster.run(100)
    for command in ("CONFIG SET comity-outage wait", *commands):
        assert Client(cluster)(command) == OK
        cluster.run(500)
    return cluster


def isolate_all(cluster, for_ms):
    cluster.cut = set(permutations(cluster.hosts, 2))
    cluster.run(for_ms)


def is_closed(client):
    connection = client.cluster.hosts[client.node].clients.connections[client.connection]
    return connection.closing and not connection.outstanding


def pipelines(prefix):
    """Return pipelines of every kind of request, each with its replies."""
    a, b, c, d, e, f, g, h, i = (f"{prefix}{letter}" for letter in "abcdefghi")
    return [
        ([f"INCR {a}"], [1]),
        ([f"GET {i}"], [None]),
        ([f"APPEND {b} 1", f"GET {b}", "PING", f"APPEND {b} 2", f"GET {b}"], [1, b"1", b"PONG", 2, b"12"]),
        (["MULTI", f"INCR {c}", f"INCR {d}", "PUBLISH c m", "EXEC"], [OK, *[QUEUED] * 3, [1, 1, 0]]),
        ([f"WATCH {e}", "MULTI", f"INCR {e}", "EXEC"], [OK, OK, QUEUED, [1]]),
        ([["EVAL", INCR, 1, f]] * 3, [1, 2, 3]),
        (["MULTI", f"INCR {g}", "EXEC"] * 3, [OK, QUEUED, [1], OK, QUEUED, [2], OK, QUEUED, [3]]),
        (["SELECT 2", f"INCR {h}"], [OK, 1]),
        ([f"MGET {i} {i}2 {i}3"], [[None] * 3]),
        ([f"BRPOP {i} 0.1"], [None]),
        (["SUBSCRIBE news"], [[b"subscribe", b"news", 1]]),
    ]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("layout", ["REPLICAS 3", "SHARDS 3", "REPLICAS 1"])
@pytest.mark.parametrize("delay_ms", [0, 3000])
def test_every_kind_of_request_outlives_an_outage(layout, delay_ms):
    cluster = waiting_cluster(f"KEYSPACE CREATE k {layout}")
    cases = [(Client(cluster, node), *case) for node in cluster.hosts for case in pipelines(f"k:{node}")]
    isolate_all(cluster, delay_ms)
    for client, commands, _ in cases:
        client.send(*commands)
    cluster.run(5000)
    cluster.cut.clear()
    cluster.run(5000)
    found = [(commands, client.receive(0), replies, is_closed(client)) for client, commands, replies in cases]
    wrong = [str(each) for each in found if each[1] != each[2] or each[3]]
    assert not wrong, "\n".join(wrong)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [(), ("error",), ("error", "wait")])
def test_node_that_restarts_without_a_quorum_keeps_the_setting(changes):
    cluster = waiting_cluster(*(f"CONFIG SET comity-outage {value}" for value in changes))
    for node in (1, 2, 3):
        cluster.kill(node)
    cluster.start(3)
    client = Client(cluster, 3)
    client.send("INCR jobs")
    cluster.run(5000)
    cluster.start(2)
    cluster.run(5000)
    (reply,) = client.receive(0)
    assert reply.startswith("CLUSTERDOWN") if changes == ("error",) else reply == 1


def test_idle_node_forgets_a_write_that_outlived_its_deadline():
    cluster = waiting_cluster("KEYSPACE CREATE k REPLICATION primary-backup")
    clients = [Client(cluster, node) for node in cluster.hosts]
    queues = [host.router.tables[0].route_key(b"k:jobs").writes for host in cluster.hosts.values()]
    isolate_all(cluster, 0)
    for client in clients:
        client.send("INCR k:jobs")
    cluster.run(3000)
    assert all(each.overdue for each in queues)
    cluster.cut.clear()
    cluster.run(5000)
    assert sorted(client.receive(0) for client in clients) == [[1], [2], [3]]
    assert not any(each.overdue for each in queues)


def test_blocked_clients_and_watches_miss_nothing_that_the_majority_wrote():
    cluster = waiting_cluster()
    leader = cluster.elect()
    node = leader % 3 + 1
    worker, reader, watcher = (Client(cluster, node) for _ in range(3))
    worker.send("BRPOP jobs 0")
    reader.send("XREAD BLOCK 0 STREAMS events $")
    assert watcher.pipeline("WATCH key", "MULTI", "SET key mine") == [OK, OK, QUEUED]
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
    cluster.run(3000)
    watcher.send("EXEC")
    Client(cluster, leader).pipeline("LPUSH jobs one", "XADD events 1-1 f v", "SET key theirs")
    cluster.run(3000)
    cluster.cut.clear()
    assert worker.receive() == [[b"jobs", b"one"]]
    assert reader.receive() == [[[b"events", [[b"1-1", [b"f", b"v"]]]]]]
    assert watcher.receive() == [None]


@pytest.mark.slow
def test_held_command_is_authorized_when_it_runs_and_dropped_if_its_client_has_left():
    cluster = waiting_cluster("ACL SETUSER app on >secret ~* &* +@all")
    leader = cluster.elect()
    node = leader % 3 + 1
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
    cluster.run(3000)
    revoked, departed, admin = Client(cluster, node), Client(cluster, node), Client(cluster, leader)
    revoked.send("AUTH app secret", "SELECT 0", "SET a 1")
    departed.send("SET b 1")
    admin("ACL SETUSER app -set", within_ms=12_000)
    cluster.run(2000)
    assert not cluster.hosts[node].client_input.on_reset(departed.connection, True)
    assert not cluster.hosts[node].client_input.on_half_close(departed.connection, False)
    cluster.hosts[node].client_input.on_disconnect(departed.connection)
    cluster.cut.clear()
    *greeting, denial = revoked.receive(3)
    assert (greeting, denial.split()[0]) == ([OK, OK], "NOPERM")
    assert admin("EXISTS a b") == 0


@pytest.mark.slow
def test_connection_is_closed_at_the_limit_but_own_clients_get_errors():
    cluster = waiting_cluster()
    logged, held, own, tool = (Client(cluster, cluster.elect()) for _ in range(4))
    assert own(ASK_FOR_ERRORS) == tool("CLIENT SETINFO LIB-NAME comity-tools") == OK
    isolate_all(cluster, 0)
    logged.send("INCR logged", "PING")
    cluster.run(3000)
    for client in (held, own, tool):
        client.send("INCR held", "PING")
    cluster.run(LIMIT_MS - 4000)
    assert not any(map(is_closed, (held, logged)))
    cluster.run(4200)
    assert [(client.receive(0), is_closed(client)) for client in (held, logged)] == [([], True)] * 2
    assert [client.receive()[0].split()[0] for client in (own, tool)] == ["CLUSTERDOWN"] * 2
    cluster.cut.clear()
    assert Client(cluster)("MGET held logged") in ([None, None], [None, b"1"])


@pytest.mark.slow
@pytest.mark.soak_combinations("0-REPLICAS 3")
@pytest.mark.parametrize("layout", ["REPLICAS 3", "SHARDS 3", "REPLICAS 1"])
@pytest.mark.parametrize("delay_ms", [0, 3000])
def test_client_that_keeps_sending_stays_connected(layout, delay_ms):
    cluster = waiting_cluster(f"KEYSPACE CREATE k {layout}")
    clients = [Client(cluster, node) for node in cluster.hosts]
    isolate_all(cluster, delay_ms)
    for number in range(8):
        for client in clients:
            client.send(["RPUSH", f"k:{client.node}", "x" * (600_000 if number < 3 else 1)])
        cluster.run(number * 100)
    cluster.cut.clear()
    cluster.run(4000)
    assert [(each.receive(0), is_closed(each)) for each in clients] == [([*range(1, 9)], False)] * 3


@pytest.mark.slow
def test_pipeline_keeps_its_order_through_the_outage_of_one_shard():
    cluster = waiting_cluster("CONFIG SET comity-balance no", "KEYSPACE CREATE k REPLICAS 1")
    (node,) = cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].nodes
    client = Client(cluster, node)
    isolate_all(cluster, 0)
    client.send("INCR a", "INCR k:a", "GET a", "INCR a", "INCR k:a")
    cluster.run(3000)
    assert Client(cluster, node)("GET k:a") is None
    cluster.cut.clear()
    assert client.receive(5) == [1, 1, b"1", 2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["recovery", "departure", "limit"])
def test_pipeline_in_any_order_waits_for_its_only_unavailable_shard(ending):
    cluster = waiting_cluster("CONFIG SET comity-balance no", "KEYSPACE CREATE k REPLICAS 1")
    (node,) = cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].nodes
    client = Client(cluster, node)
    assert client(ALLOW_ANY_ORDER) == OK
    isolate_all(cluster, 3000)
    client.send("INCR a", "INCR k:a", "GET a", "INCR a", "INCR k:a")
    cluster.run(LIMIT_MS + 500 if ending == "limit" else 3000)
    if ending == "departure":
        cluster.hosts[node].client_input.on_half_close(client.connection, False)
    cluster.cut.clear()
    cluster.run(4000)
    found = client.receive(0), is_closed(client), Client(cluster)("MGET a k:a")
    served = [1, 1, b"1", 2, 2], False, [b"2", b"2"]
    assert found == (served if ending == "recovery" else ([], True, [None, b"2"]))


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("layout", ["SHARDS 3", "REPLICAS 1"])
@pytest.mark.parametrize("change", ["nothing", "revocation", "departure"])
def test_unsent_write_is_checked_again_before_its_first_deadline(layout, change):
    cluster = waiting_cluster(f"KEYSPACE CREATE k {layout}", ADD_USER, deadline_s=12)
    holders = cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].nodes
    admin, node = Client(cluster, holders[0]), holders[0] % 3 + 1
    writes = [
        ["INCR k:a"],
        [f"INCR k:{number}" for number in range(6)],
        ["MULTI", "INCR k:b", "EXEC"],
        ["MULTI", "INCR k:c", "EXEC"] * 3,
        [["EVAL", INCR, 1, "k:d"]] * 2,
        ["GET k:e"],
    ]
    clients = [Client(cluster, node) for _ in writes]
    assert all(client("AUTH app secret") == OK for client in clients)
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
    cluster.run(1500)
    for client, commands in zip(clients, writes, strict=True):
        client.send(*commands)
    cluster.run(1000)
    if change == "revocation":
        assert admin("ACL SETUSER app -incr -get", within_ms=12_000) == OK
    for client in clients if change == "departure" else ():
        cluster.hosts[node].client_input.on_half_close(client.connection, False)
    cluster.cut.clear()
    cluster.run(4000 if node in holders else 13_000)
    stored = [int(value or 0) for value in admin("MGET k:a k:0 k:5 k:b k:c k:d")]
    assert stored == ([1, 1, 1, 1, 3, 2] if change == "nothing" else [0] * 6)
    if change != "departure":
        replies = [client.receive(0) for client in clients]
        assert list(map(len, replies)) == list(map(len, writes))
        assert all(("no permissions" in str(each)) == (change == "revocation") for each in replies), replies


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("layout", ["SHARDS 3", "SHARDS 3 REPLICAS 1 NODES 1"])
@pytest.mark.parametrize("change", ["nothing", "revocation", "departure"])
def test_cross_shard_request_is_checked_again_before_its_first_deadline(layout, change):
    cluster = waiting_cluster(f"KEYSPACE CREATE k {layout}", ADD_USER, deadline_s=12)
    admin, node = Client(cluster, 1), 2
    a, b, c, d = ([f"k:{letter}{number}" for number in range(6)] for letter in "abcd")
    requests = [
        *[["MULTI", *(f"INCR {key}" for key in keys), "EXEC"] for keys in (a, a, b)],
        [["EVAL", INCR, len(c), *c]],
        [["MGET", *d]],
    ]
    clients = [Client(cluster, node) for _ in requests]
    assert all(client("AUTH app secret") == OK for client in clients)
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
    cluster.run(1500)
    for client, commands in zip(clients, requests, strict=True):
        client.send(*commands)
    cluster.run(1000)
    if change == "revocation":
        assert admin("ACL SETUSER app -incr -eval -mget", within_ms=12_000) == OK
    for client in clients if change == "departure" else ():
        cluster.hosts[node].client_input.on_half_close(client.connection, False)
    cluster.cut.clear()
    cluster.run(13_000 if "NODES" in layout else 4000)
    stored = [int(value or 0) for value in admin("MGET k:a0 k:a5 k:b0 k:c0")]
    assert stored == ([2, 2, 1, 1] if change == "nothing" else [0] * 4)
    if change != "departure":
        replies = [client.receive(0) for client in clients]
        assert list(map(len, replies)) == list(map(len, requests))
        assert all(("no permissions" in str(each)) == (change == "revocation") for each in replies), replies


def reset(client):
    """Reset a client's connection, as the Redis port reports it."""
    client_input = client.cluster.hosts[client.node].client_input
    stays = client_input.on_reset(client.connection, False)
    (client_input.on_last_request if stays else client_input.on_disconnect)(client.connection)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["REPLICAS 3", "SHARDS 3"])
@pytest.mark.parametrize("has_outage", [False, True])
def test_pipeline_of_reset_client_runs_only_if_it_has_not_waited_for_a_leader(layout, has_outage):
    cluster = waiting_cluster(f"KEYSPACE CREATE k {layout}", deadline_s=5)
    node, spread = cluster.elect() % 3 + 1, [f"k:{number}" for number in range(6)]
    writes = [
        ["INCR k:a", "PING", "INCR k:b"],
        ["MULTI", "INCR k:c", "EXEC", "PING"],
        [["EVAL", INCR, 1, "k:d"], "PING"],
        ["MULTI", *(f"INCR {key}" for key in spread), "EXEC", "PING"],
    ]
    clients = [Client(cluster, node) for _ in writes]
    if has_outage:
        cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
        cluster.run(3000)
    for client, commands in zip(clients, writes, strict=True):
        client.send(*commands)
    cluster.run(50 if has_outage else 0)
    for client in clients:
        reset(client)
    cluster.cut.clear()
    cluster.run(6000)
    assert Client(cluster)("MGET k:a k:b k:c k:d k:0 k:5") == [None if has_outage else b"1"] * 6


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["stay", "half-close", "reset"])
def test_client_that_leaves_while_in_line_for_a_leaderless_group_runs_nothing(ending):
    cluster = waiting_cluster(deadline_s=5)
    node = cluster.elect() % 3 + 1
    host, late = cluster.hosts[node], Client(cluster, node)
    loaders = [Client(cluster, node) for _ in range(8)]
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if node in link}
    cluster.run(3000)
    for loader in loaders:
        loader.send(*["INCR other"] * 1000)
        cluster.run(10)
    late.send(*["INCR late"] * 10)
    cluster.run(700 if ending == "half-close" else 50)
    assert host.clients.connections[late.connection].waits & IN_LINE
    if ending == "reset":
        reset(late)
    elif ending == "half-close":
        assert host.client_input.on_half_close(late.connection, False)
        host.client_input.on_last_request(late.connection)
    cluster.cut.clear()
    cluster.run(3000)
    assert Client(cluster)("MGET other late") == [b"8000", b"10" if ending == "stay" else None]


def test_released_client_is_recognized_by_its_request_ids():
    cluster, once = waiting_cluster(), "CLIENT ONCE 0123456789abcdef"
    reader, writer, pipelined, multi, other = (Client(cluster) for _ in range(5))
    assert reader(f"{once} 1 INCR a") == 1
    isolate_all(cluster, 3000)
    reader.send("GET a")
    writer.send(f"{once} 2 INCR a")
    pipelined.send("GET a", f"{once} 3 INCR a")
    multi.send("MULTI", "INCR a", f"{once} 4 EXEC")
    other.send("CLIENT ONCE mine 1 INCR a")
    cluster.run(3000)
    errors = [client.receive(0)[-1].split()[0] for client in (reader, writer, pipelined, multi)]
    assert set(errors) <= {"CLUSTERDOWN", "INDETERMINATE"}
    assert other.receive(0) == []


def test_script_that_returns_an_outage_error_is_not_repeated():
    cluster = waiting_cluster()
    Client(cluster).send(["EVAL", "redis.call('INCR', 'n') return {err='CLUSTERDOWN mine'}", 0])
    cluster.run(1000)
    assert Client(cluster)("GET n") == b"1"


def random_push(rng, key, number):
    """Return commands that make `number` the last element and the length of a list, and their replies."""
    push, script = f"RPUSH {key} {number}", "return redis.call('RPUSH', KEYS[1], ARGV[1])"
    return rng.choice(
        [
            *[([push], [number])] * 3,
            ([push, f"LLEN {key}", f"GET {key}:other"], [number, number, None]),
            ([["EVAL", script, 1, key, number]], [number]),
            (["MULTI", push, f"DEL {key}:other", "EXEC"], [OK, QUEUED, QUEUED, [number, 0]]),
        ]
    )


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1", "2")
@pytest.mark.parametrize("seed", range(6))
def test_random_partitions_never_repeat_or_reorder_writes(seed):
    rng = random.Random(seed)
    cluster = waiting_cluster(
        "KEYSPACE CREATE k " + ["REPLICAS 3", "SHARDS 3", "SHARDS 2 REPLICAS 1"][seed % 3], ADD_USER
    )
    expected = {Client(cluster, 1 + at % 3): [] for at in range(12)}
    assert all(client("AUTH app secret") == OK for client in list(expected)[:6])
    counts = dict.fromkeys(expected, 0)
    for _ in range(30):
        if rng.random() < 0.2:
            cluster.cut = set(rng.sample(list(permutations(cluster.hosts, 2)), rng.choice([0, 4, 6])))
        for client in rng.sample(list(expected), 3):
            pipeline = []
            for _ in range(rng.choice([1, 1, 4])):
                counts[client] += 1
                commands, replies = random_push(rng, f"k:{client.connection}", counts[client])
                pipeline += commands
                expected[client] += replies
            client.send(*pipeline)
        cluster.run(rng.choice([1, 100, 900]))
    cluster.cut.clear()
    cluster.run(6000)
    for client, replies in expected.items():
        assert (client.receive(0), is_closed(client)) == (replies, False)
        stored = list(map(int, Client(cluster)(f"LRANGE k:{client.connection} 0 -1")))
        assert stored == list(range(1, counts[client] + 1))


def test_exec_waits_until_its_permissions_can_be_checked():
    cluster = waiting_cluster(ADD_USER)
    client = Client(cluster)
    assert client.pipeline("AUTH app secret", "MULTI", "INCR a") == [OK, OK, QUEUED]
    isolate_all(cluster, 4000)
    client.send("EXEC")
    cluster.cut.clear()
    assert client.receive() == [[1]]


@pytest.mark.slow
def test_cut_off_sentinel_with_users_answers_at_once_so_that_clients_ask_the_next():
    cluster = waiting_cluster(ADD_USER)
    isolate_all(cluster, 8000)
    assert cluster.hosts[1].access.lease_expired
    for command, reply in [
        ("CLIENT MAINT_NOTIFICATIONS ON", b"-ERR unknown"),
        ("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", b"*-1"),
        ("SENTINEL MASTERS", b"s_down"),
        ("SENTINEL SENTINELS mymaster", b"s_down"),
    ]:
        assert reply in cluster.call(1, tuple(command.split()), within_ms=100)


@pytest.mark.slow
@pytest.mark.parametrize("heals", [True, False])
def test_publishers_wait_through_an_outage_unless_they_ask_for_errors(heals):
    cluster = waiting_cluster()
    early, late, exempt = (Client(cluster) for _ in range(3))
    assert exempt("CLIENT SETINFO COMITY-OUTAGE error") == OK
    isolate_all(cluster, 0)
    for peer in (2, 3):
        cluster.hosts[1].peers.link_down(peer, refused=False)
    cluster.run(600)
    early.send("PUBLISH news 1")
    exempt.send("PUBLISH news 2")
    cluster.run(3000)
    late.send("PUBLISH news 3")
    exempt.send("PUBLISH news 4")
    assert [each.split()[0] for each in exempt.receive(0)] == ["INDETERMINATE", "CLUSTERDOWN"]
    cluster.run(3000 if heals else LIMIT_MS + 1000)
    cluster.cut.clear()
    for peer in (2, 3):
        cluster.hosts[1].peers.link_up(peer)
    cluster.run(500)
    for client in (early, late):
        assert (client.receive(0), is_closed(client)) == (([0], False) if heals else ([], True))
