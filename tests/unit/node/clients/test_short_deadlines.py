"""A library that resends after its own timeout gets an answer first, and the answer is true."""

import random
from itertools import permutations

import pytest
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.waiting_clients import ASYNC

from comity.node.runtime.config import NodeLimits
from comity.units import SECOND_NS

QUEUED = b"QUEUED"
UNKNOWN, REJECTED = "INDETERMINATE", "CLUSTERDOWN"
INCR = "return redis.call('INCR', KEYS[1])"


def started(*commands, **options):
    cluster = Cluster(3, **options)
    cluster.elect()
    cluster.run(100)
    for command in commands:
        assert Client(cluster)(command) == OK
        cluster.run(500)
    return cluster


def named(cluster, node=1, library="jedis"):
    client = Client(cluster, node)
    assert client(f"CLIENT SETINFO LIB-NAME {library}") == OK
    return client


def isolate_all(cluster):
    cluster.cut = set(permutations(cluster.hosts, 2))


def heal(cluster):
    cluster.cut.clear()
    cluster.run(6000)


def codes(client):
    """Return the replies that have arrived, with only the code of each error."""
    return [each.split()[0] if isinstance(each, str) else each for each in client.receive(0)]


def is_closing(client):
    return client.cluster.hosts[client.node].clients.connections[client.connection].closing


def writes(prefix):
    """Return every kind of write, each with its counter and the replies that need no group."""
    a, b, c, d, e, f, g, h = (f"{prefix}{letter}" for letter in "abcdefgh")
    return [
        ([f"INCR {a}"], a, []),
        ([["EVAL", INCR, 1, b]], b, []),
        (["MULTI", f"INCR {c}", "EXEC"], c, [OK, QUEUED]),
        (["MULTI", f"INCR {d}", f"SET {d}2 x", f"SET {d}3 x", "EXEC"], d, [OK, *[QUEUED] * 3]),
        ([f"MSET {e} 1 {e}2 x {e}3 x"], e, []),
        ([f"CLIENT ONCE {f} 1 INCR {f}"], f, []),
        ([f"INCR {g}", f"GET {g}", "PING", f"INCR {g}"], g, []),
        ([["EVAL", INCR, 1, h]] * 3, h, []),
    ]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("outage", ["error", "wait"])
@pytest.mark.parametrize("layout", ["REPLICAS 3", "SHARDS 3", "REPLICAS 1"])
def test_every_kind_of_write_is_answered_before_jedis_resends(layout, outage):
    cluster = started(f"KEYSPACE CREATE k {layout}", f"CONFIG SET comity-outage {outage}")
    cases = [(named(cluster, node), *case) for node in cluster.hosts for case in writes(f"k:{node}")]
    isolate_all(cluster)
    for client, commands, _, _ in cases:
        client.send(*commands)
    cluster.run(1750)
    answers = [codes(client) for client, *_ in cases]
    assert [len(each) for each in answers] == [len(commands) for _, commands, _, _ in cases]
    assert sum(UNKNOWN in each for each in answers) >= 8
    heal(cluster)
    for (client, commands, key, first), replies in zip(cases, answers, strict=True):
        assert replies[: len(first)] == first
        assert client("ECHO next") == b"next", commands
        possible = sum(reply not in (REJECTED, "TRYAGAIN") for reply in replies[len(first) :])
        assert int(client(f"GET {key}") or 0) <= possible, commands


@pytest.mark.slow_after_first
@pytest.mark.parametrize("library", ["jedis", "jedis(spring-data-redis_v4.0.0)", "redis-rb"])
def test_deadline_leaves_time_for_an_election_and_concerns_no_other_library(library):
    cluster = started()
    leader = cluster.elect()
    writer, reader = named(cluster, leader, library), named(cluster, leader, library)
    others = [named(cluster, leader, name) for name in ("redis-py", "jedisx", "Lettuce")]
    cluster.run(730)
    isolate_all(cluster)
    reader.send("GET a")
    for client in (writer, *others):
        client.send("INCR a")
    cluster.run(1490)
    assert codes(writer) == codes(reader) == []
    cluster.run(20)
    assert (codes(writer), codes(reader)) == ([UNKNOWN], [REJECTED])
    assert [codes(each) for each in others] == [[], [], []]


@pytest.mark.slow
def test_commands_behind_an_unknown_outcome_have_their_own_deadline_and_never_run():
    cluster = started(bounds=NodeLimits(request_deadline_ns=20 * SECOND_NS))
    client = named(cluster, cluster.elect())
    isolate_all(cluster)
    for command, code in (("INCR a", UNKNOWN), ("INCR b", REJECTED), ("INCR b", REJECTED)):
        client.send(command)
        cluster.run(1600)
        assert codes(client) == [code]
    heal(cluster)
    assert client.pipeline("INCR b", "PING") == [1, b"PONG"]


@pytest.mark.slow
@pytest.mark.parametrize("commands", [["MULTI", "INCR b"], ["SELECT 1"], ["WATCH b"]])
def test_connection_closes_if_a_command_that_sets_its_state_is_rejected(commands):
    cluster = started()
    client = named(cluster, cluster.elect())
    isolate_all(cluster)
    client.send("INCR a", *commands)
    cluster.run(1600)
    assert codes(client) == [UNKNOWN, *[REJECTED] * len(commands)]
    assert is_closing(client)
    heal(cluster)
    assert Client(cluster)("GET b") is None


@pytest.mark.slow
@pytest.mark.parametrize("first", ["WATCH b", "CONFIG SET maxmemory 1gb"])
def test_write_behind_a_waiting_node_command_is_rejected_in_time(first):
    cluster = started()
    leader = cluster.elect()
    client, alone = named(cluster, leader), named(cluster, leader)
    isolate_all(cluster)
    client.send(first, "INCR b")
    alone.send(first)
    cluster.run(1600)
    assert (codes(client), codes(alone)) == ([UNKNOWN, REJECTED], [])
    assert is_closing(client)
    heal(cluster)
    assert Client(cluster)("GET b") is None


@pytest.mark.slow
def test_blocking_commands_and_paused_clients_keep_waiting():
    cluster = started(f"KEYSPACE CREATE k REPLICATION {ASYNC}")
    commands = ["BLPOP jobs 0", "XREAD BLOCK 0 STREAMS events $", "WAIT 5 4000", "INCR a"]
    leader = cluster.elect()
    popper, reader, waiter, paused = clients = [named(cluster, leader) for _ in commands]
    assert waiter("SET k:b 1") == OK
    for client, command in zip(clients[:3], commands, strict=False):
        client.send(command)
    cluster.run(100)
    assert Client(cluster, leader)("CLIENT PAUSE 3000 WRITE") == OK
    paused.send(commands[3])
    cluster.run(2900)
    assert [codes(each) for each in clients] == [[]] * 4
    Client(cluster, leader).pipeline("LPUSH jobs one", "XADD events 1-1 f v")
    assert popper.receive() == [[b"jobs", b"one"]]
    assert reader.receive() == [[[b"events", [[b"1-1", [b"f", b"v"]]]]]]
    assert waiter.receive() == [2]
    assert paused.receive() == [1]


@pytest.mark.slow
def test_pop_that_may_be_in_the_log_and_its_pipeline_get_no_early_answer():
    cluster = started()
    leader = cluster.elect()
    client = named(cluster, leader)
    assert client("LPUSH jobs one") == 1
    isolate_all(cluster)
    client.send("BLPOP jobs 0", "INCR a")
    cluster.run(2500)
    assert codes(client) == []
    heal(cluster)
    assert codes(client) == [[b"jobs", b"one"], 1]


@pytest.mark.slow
def test_extended_timeouts_do_not_postpone_the_answer():
    cluster = started()
    leader = cluster.elect()
    client, context = named(cluster, leader), cluster.hosts[leader].context
    assert context.timeout_extension.expect_request(4_000_000, 500 << 20)
    isolate_all(cluster)
    client.send("INCR a")
    cluster.run(1600)
    assert context.request_timeout_ns > context.bounds.request_deadline_ns
    assert codes(client) == [UNKNOWN]


@pytest.mark.slow
def test_stopping_node_reports_an_unknown_outcome_instead_of_hanging_up():
    cluster = started(bounds=NodeLimits(request_deadline_ns=SECOND_NS))
    leader = cluster.elect()
    client, other = named(cluster, leader), Client(cluster, leader)
    isolate_all(cluster)
    client.send("INCR a")
    other.send("INCR a")
    cluster.run(500)
    cluster.hosts[leader].stop(worker_grace_ns=0)
    cluster.run(700)
    assert (codes(client), codes(other)) == ([UNKNOWN], [])


@pytest.mark.slow
@pytest.mark.parametrize("timers_first", [False, True])
def test_write_that_waited_in_the_socket_of_a_frozen_node_never_runs(timers_first):
    cluster = started()
    leader = cluster.elect()
    waiting, departed, idle, reader = (named(cluster, leader) for _ in range(4))
    cluster.now_ns += 4 * SECOND_NS
    cluster.wall_ms += 4000
    cluster.run(1 if timers_first else 0)
    waiting.send("INCR a")
    departed.send("INCR a")
    reader.send("PING")
    if not cluster.hosts[leader].client_input.on_reset(departed.connection, False):
        cluster.hosts[leader].client_input.on_disconnect(departed.connection)
    cluster.run(100)
    assert (codes(waiting), codes(reader)) == ([REJECTED], [b"PONG"])
    heal(cluster)
    assert (idle("INCR a"), waiting("INCR a")) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["COMITY.AT linearizable INCR a", "PUBLISH news one"])
def test_frozen_node_also_rejects_wrapped_writes_and_messages(command):
    cluster = started()
    client = named(cluster, cluster.elect())
    cluster.now_ns += 4 * SECOND_NS
    cluster.wall_ms += 4000
    client.send(command)
    cluster.run(100)
    assert codes(client) == [REJECTED]
    heal(cluster)
    assert client("GET a") is None


@pytest.mark.slow
def test_write_behind_a_wait_for_replicas_keeps_waiting():
    cluster = started(f"KEYSPACE CREATE k REPLICATION {ASYNC}")
    client = named(cluster, cluster.elect())
    cluster.cut = {link for link in permutations(cluster.hosts, 2) if client.node % 3 + 1 in link}
    cluster.run(3000)
    assert client("SET k:b 1") == OK
    client.send("WAIT 2 3000", "INCR a")
    cluster.run(2500)
    assert codes(client) == []
    assert client.receive(2) == [1, 1]


@pytest.mark.slow
def test_setting_applies_to_open_connections():
    cluster = started()
    client = named(cluster, cluster.elect())
    for value, expected in (("no", []), ("yes", [UNKNOWN])):
        assert Client(cluster)(f"CONFIG SET comity-short-deadlines {value}") == OK
        cluster.run(500)
        isolate_all(cluster)
        client.send("INCR a")
        cluster.run(2000)
        assert codes(client) == expected
        heal(cluster)
        codes(client)


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_random_outages_give_each_command_one_true_and_timely_reply(seed):
    rng = random.Random(seed)
    cluster = started("KEYSPACE CREATE k SHARDS 3", f"CONFIG SET comity-outage {('error', 'wait')[seed % 2]}")
    clients = [named(cluster, node) for node in (1, 2, 3) * 2]
    outcomes = {}
    for step in range(12):
        node = rng.randint(1, 3)
        links = list(permutations(cluster.hosts, 2))
        cluster.cut = set(rng.choice([links, links, [], [each for each in links if node in each]]))
        sent = []
        for at, client in enumerate(clients):
            keys = [f"k:{step}-{at}-{index}" for index in range(rng.randint(1, 5))]
            client.send(*[rng.choice([f"INCR {key}", ["EVAL", INCR, 1, key]]) for key in keys])
            sent.append(keys)
        for client, keys in zip(clients * 5, sent * 5, strict=True):
            if keys[-1] not in outcomes:
                unanswered = [key for key in keys if key not in outcomes]
                replies = client.receive(1, within_ms=1900)
                assert 0 < len(replies) <= len(unanswered)
                outcomes.update(zip(unanswered, replies, strict=False))
    heal(cluster)
    assert [client("ECHO next") for client in clients] == [b"next"] * len(clients)
    for (key, reply), value in zip(outcomes.items(), clients[0](["MGET", *outcomes]), strict=True):
        allowed = [b"1"] if reply == 1 else [None, b"1"] if reply.startswith(UNKNOWN) else [None]
        assert value in allowed, (key, reply)
