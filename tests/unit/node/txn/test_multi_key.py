"""MGET, JSON.MGET, EXISTS, TOUCH, DEL, UNLINK and KEYS are atomic across shards."""

from itertools import count

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settling import run_until_settled

from comity.store.commands import two_phase
from comity.store.state.deletions import Deletions

pytestmark = pytest.mark.slow

KEYS = [f"k:{number}" for number in range(8)]
MGET, DEL = ["MGET", *KEYS], ["DEL", *KEYS]
ONES = [b"1"] * len(KEYS)


def mset(value):
    return ["MSET", *(word for key in KEYS for word in (key, value))]


def sharded(layout="", kind=Cluster):
    cluster = started(kind=kind)
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE k SHARDS 4 {layout}") == OK
    run_until_settled(cluster)
    assert client.pipeline(*(["SET", key, 1] for key in KEYS)) == [OK] * len(KEYS)
    cluster.run(100)
    return cluster, client


def make_reads_lock(cluster, monkeypatch):
    lock_free = cluster.hosts[1].multi_key.lock_free
    monkeypatch.setattr(lock_free, "begin", lock_free.coordinator.begin)


def race(cluster, commands, turns):
    """Repeat each (node, function of the turn) on a client of its own, and return each client's replies."""
    clients = [Client(cluster, node) for node, _ in commands]
    for client, (_, command) in zip(clients, commands, strict=True):
        client.send(*map(command, range(turns)))
    replies = [client.receive(turns, within_ms=30_000) for client in clients]
    assert {len(each) for each in replies} == {turns}
    return replies


@pytest.mark.ci_cases("REPLICAS 1")
@pytest.mark.parametrize("layout", ["", "REPLICAS 1", "REPLICATION chain"])
def test_contended_commands_treat_all_keys_alike_and_never_fail(layout):
    cluster, _ = sharded(layout)
    commands = [
        *((1, mset), (2, mset), (2, lambda _: DEL), (3, lambda _: ["UNLINK", *KEYS])),
        *((3, lambda _: ["EXISTS", *KEYS]), (1, lambda _: ["TOUCH", *KEYS]), (2, lambda _: MGET)),
    ]
    first, second, *counts, values = race(cluster, commands, 20)
    assert {*first, *second} == {OK}
    assert {count for each in counts for count in each} == {0, len(KEYS)}
    assert all(isinstance(each, list) and len(set(each)) == 1 for each in values)


def test_constant_writes_of_single_keys_do_not_starve_a_read():
    cluster, reader = sharded()
    writers = [Client(cluster, 1 + at % 3) for at in range(len(KEYS))]
    reader.send(MGET)
    for _ in range(100):
        for writer, key in zip(writers, KEYS, strict=True):
            writer.send(["INCR", key])
        if replies := reader.receive(within_ms=2):
            break
    assert [len(each) for each in replies] == [len(KEYS)]


def test_deletions_of_other_keys_do_not_make_a_read_lock(monkeypatch):
    cluster, reader = sharded()
    coordinator, stamps = cluster.hosts[1].multi_key.lock_free.coordinator, count(1_000_000)
    monkeypatch.setattr(coordinator, "begin", lambda _: pytest.fail("the read locks its keys"))
    monkeypatch.setattr(Deletions, "stamp", lambda *_: next(stamps))  # Keys share their stamps.
    assert reader(MGET) == ONES


def test_repeated_keys_count_as_in_redis_and_a_pipeline_keeps_its_order():
    _, client = sharded()
    twice = [*KEYS, *KEYS]
    commands = "SET k:0 1", ["mget", *twice], ["EXISTS", *twice], ["del", *twice], "SET k:0 2", MGET
    assert client.pipeline(*commands) == [OK, ONES * 2, 16, 8, OK, [b"2", *[None] * 7]]


@pytest.mark.ci_cases("REPLICATION quorum")
@pytest.mark.parametrize("layout", ["REPLICATION paxos", "REPLICATION quorum"])
def test_modes_without_transactions_run_the_parts(layout):
    _, client = sharded(layout)
    assert client.pipeline(MGET, DEL, ["EXISTS", *KEYS]) == [ONES, 8, 0]


def test_weaker_level_reads_without_a_majority():
    cluster, client = sharded()
    cluster.kill(2)
    cluster.kill(3)
    assert client(["COMITY.AT", "eventual", *MGET], within_ms=10) == ONES


def test_documents_are_read_at_one_instant():
    cluster, client = sharded("REPLICAS 1")

    def replace(turn):
        return ["JSON.MSET", *(word for key in KEYS for word in (key, "$", turn))]

    assert client.pipeline(DEL, replace(0)) == [8, OK]
    _, *reads = race(
        cluster, [(1, replace), *((node, lambda _: ["JSON.MGET", *KEYS, "$"]) for node in (2, 3))], 30
    )
    assert all(len(each) == len(KEYS) and len(set(each)) == 1 for replies in reads for each in replies)


@pytest.mark.soak_combinations
@pytest.mark.parametrize("beside", [None, "REPLICATION gossip"])
@pytest.mark.parametrize("read", [["KEYS", "*"], ["JSON.MGET", *KEYS, "$"]], ids=lambda read: read[0])
def test_key_that_is_renamed_during_a_read_is_found_once(read, beside):
    cluster, client = sharded("REPLICAS 1", DelayedCluster)
    table, held = cluster.hosts[1].router.tables[0], cluster.hosts[1].router.replicas
    by_nearness = {table.route_key(key.encode()).number in held: key for key in KEYS}
    assert client.pipeline(DEL, ["JSON.SET", by_nearness[True], "$", 1]) == [8, OK]
    if beside:
        assert client(f"KEYSPACE CREATE weak {beside}") == OK
        run_until_settled(cluster)
        assert client("SET weak:key 1") == OK
    cluster.distant, cluster.one_way_ms, writer = {1}, 10, Client(cluster, 2)
    writer.send(*(["RENAME", by_nearness[turn % 2 == 0], by_nearness[turn % 2 == 1]] for turn in range(12)))
    others = [b"weak:key"] if beside and read[0] == "KEYS" else []
    for _ in range(8):
        found = sorted(filter(None, client(read)))
        assert (len(found), found[1:]) == (1 + len(others), others)
        cluster.run(6)
    assert writer.receive(12) == [OK] * 12


def test_listing_of_unchanged_names_locks_nothing(monkeypatch):
    cluster, reader = sharded()
    monkeypatch.setattr(cluster.hosts[1].coordinator, "begin", lambda _: pytest.fail("the listing locks"))
    Client(cluster, 2).send(*(["INCR", key] for key in KEYS))
    assert sorted(reader("KEYS *")) == [key.encode() for key in KEYS]


@pytest.mark.parametrize("prefix", [[], ["COMITY.AT", "linearizable"]])
def test_removal_that_a_limit_of_transactions_stops_removes_nothing(prefix, monkeypatch):
    _, client = sharded()
    monkeypatch.setattr(two_phase, "_work_limit_error", lambda _: b"-ERR a transaction cannot do that\r\n")
    assert client.pipeline([*prefix, *DEL], MGET) == ["ERR a transaction cannot do that", ONES]


def test_removal_at_maxmemory_makes_room_for_the_next_write():
    cluster, client = sharded()
    assert client.pipeline(mset("x" * 200_000), "CONFIG SET k:maxmemory 1500000") == [OK, OK]
    cluster.run(500)
    assert client("SET k:new 1").startswith("OOM")
    assert client.pipeline(DEL, "SET k:new 1") == [8, OK]


@pytest.mark.parametrize(
    "obstacle",
    [
        ["CLIENT PAUSE 60000 WRITE"],
        ["COMITY.WRITES BLOCK"],
        ["ACL SETUSER reader on >secret %R~* +mget", "AUTH reader secret"],
    ],
)
def test_read_that_locks_its_keys_needs_no_right_to_write(obstacle, monkeypatch):
    cluster, client = sharded()
    assert not any(isinstance(client(each), str) for each in obstacle)
    make_reads_lock(cluster, monkeypatch)
    assert client(MGET) == ONES


def test_read_that_locks_its_keys_has_no_unknown_outcome(monkeypatch):
    cluster, client = sharded()
    make_reads_lock(cluster, monkeypatch)
    cluster.kill(2)
    cluster.kill(3)
    assert client(MGET, within_ms=10_000).startswith("CLUSTERDOWN")


@pytest.mark.parametrize(("command", "reply"), [(MGET, ONES), (DEL, 8)])
def test_command_outlasts_the_crash_of_a_leader(command, reply):
    cluster, client = sharded()
    cluster.kill(2)
    assert client(command) == reply


def lose_a_shard(cluster, client, in_flight=()):
    """Crash node 3. Return a key that it takes along, and one whose shard needs only the other nodes."""
    table, held = cluster.hosts[1].router.tables[0], cluster.hosts[3].router.replicas
    by_loss = {table.route_key(key.encode()).number in held: key for key in KEYS}
    if in_flight:
        cluster.cut.update({(1, 3), (3, 1)})
        client.send([*in_flight, *by_loss.values()])
        cluster.run(10)
    cluster.kill(3)
    return by_loss[True], by_loss[False]


@pytest.mark.soak_after_first
@pytest.mark.parametrize("layout", ["REPLICAS 1", "REPLICAS 2"])
def test_removal_locks_no_keys_while_one_of_its_shards_is_down(layout):
    cluster, client = sharded(layout)
    lost, spared = lose_a_shard(cluster, client)
    assert client(["DEL", lost, spared], within_ms=10_000).startswith("CLUSTERDOWN")
    assert client(["INCR", spared], within_ms=100) == 2


def test_read_locks_no_keys_after_a_shard_has_crashed_under_it():
    cluster, client = sharded("REPLICAS 1")
    _, spared = lose_a_shard(cluster, client, in_flight=["MGET"])
    assert client.receive(within_ms=10_000)[0].startswith("CLUSTERDOWN")
    assert client(["INCR", spared], within_ms=100) == 2


def test_removal_waits_for_a_shard_that_returns():
    cluster, client = sharded("REPLICAS 1")
    client.send(["DEL", *lose_a_shard(cluster, client)])
    cluster.run(500)
    cluster.start(3)
    assert client.receive() == [2]


def test_retried_removal_with_a_request_id_gets_its_first_reply():
    cluster, client = sharded()
    once = ["CLIENT", "ONCE", "me", 1, *DEL]
    assert client.pipeline(once, mset(1)) == [8, OK]
    assert Client(cluster, 2).pipeline(once, MGET) == [8, ONES]


def test_tracking_client_hears_of_the_keys_that_it_has_read():
    cluster, client = sharded()
    client.pipeline("HELLO 3", "CLIENT TRACKING ON")
    client.send(MGET)
    cluster.run(100)
    assert Client(cluster, 2)(DEL) == 8
    cluster.run(100)
    received = cluster.received(1, client.connection)
    assert b"invalidate" in received
    assert all(key.encode() in received for key in KEYS)
