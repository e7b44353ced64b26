"""The history of a simulated cluster leads to a true verdict, or to none."""

import random
from contextlib import suppress

import pytest

from comity.blocks import CommandError, ReplicatedObject, SimulatedCluster, _cluster_history
from comity.checkers import Outcome, UnsuitableHistory, check_history

MODELLED = [
    "GET {0}",
    "SET {0} 7",
    "SET {0} é",
    "SET {0} 9223372036854775807",
    "set {0} 1 nx",
    "SET {0} 2 XX GET",
    "SETNX {0} 3",
    "GETSET {0} 4",
    "GETDEL {0}",
    "APPEND {0} 5",
    "STRLEN {0}",
    "INCR {0}",
    "DECRBY {0} 2",
    "DEL {0}",
    "EXISTS {0}",
]
OTHERS = [
    "MSET {0} 8 {1} 9",
    "PEXPIRE {0} 1",
    "SET {0} 1 PX 1",
    "RPUSH {0} x",
    "RENAME {0} {1}",
    "COPY {0} {1} REPLACE",
    "DEL {0} {1}",
    "MGET {0} {1}",
    "SETRANGE {0} 1 x",
    "INCRBY {0} x",
    "SET {0} �",
    "MULTI",
    "EXEC",
    "EXEC x",
    "DISCARD",
    "WATCH {0}",
    "RESET",
    "SELECT 1",
    "HELLO 3",
    "SUBSCRIBE news",
    "PUBLISH news x",
    "CLIENT ONCE me 1 INCR {0}",
    "FLUSHALL",
    "SWAPDB 0 1",
    "MOVE {0} 1",
    "EVAL redis.call('SET','{0}','6') 0",
    "NONSENSE {0}",
    "GET",
    "KEYS *",
    "QUIT",
]


def command(rng, templates, keys):
    text = rng.choice(templates).format(*rng.sample(keys, 2))
    return text.encode(errors="surrogateescape").split()


def seeds(in_ci, in_all):
    return [pytest.param(seed, marks=[pytest.mark.soak] * (seed >= in_ci)) for seed in range(in_all)]


@pytest.mark.slow
@pytest.mark.parametrize("other", OTHERS, ids=ascii)
def test_no_command_makes_a_correct_node_look_wrong(other):
    rng, cluster, keys = random.Random(ascii(other)), SimulatedCluster(1), ["a", "b", "c", "d"]
    for step in range(60):
        with suppress(CommandError):
            cluster.execute(1, *command(rng, [other] if step in (20, 40) else MODELLED, keys))
        if step == 30:
            cluster.execute(1, "RESET")
    for chosen in ([], *([key] for key in keys)):
        try:
            history = cluster.history(*chosen)
        except UnsuitableHistory:
            continue
        assert check_history(history).valid


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "paxos"])
@pytest.mark.parametrize("seed", seeds(1, 10))
def test_concurrent_commands_under_faults_are_linearizable(seed, mode):
    rng, cluster = random.Random(seed), SimulatedCluster(seed=seed)
    cluster.create_keyspace("k", mode)
    for step in range(120):
        cluster.submit(rng.randint(1, 3), *command(rng, MODELLED, ["k:a", "k:b"]))
        cluster.run(rng.choice([0.001, 0.002, 0.1]))
        if step % 20 == 10:
            cluster.heal()
            rng.choice([cluster.restart, cluster.partition])(rng.randint(1, 3))
    history = cluster.history()
    assert len(history.operations) == 120
    assert sum(each.outcome is Outcome.OK for each in history.operations) > 20
    assert check_history(history).valid


@pytest.mark.slow
def test_stale_read_is_caught_unless_its_key_has_no_history():
    cluster = SimulatedCluster()
    cluster.execute(1, "RPUSH", "list", "x")
    leader = cluster.leader()
    cluster.partition(follower := leader % 3 + 1)
    cluster.execute(leader, "SET", "key", 1)
    assert check_history(cluster.history("key")).status == "untested"
    assert cluster.client(follower, consistency="eventual").execute("GET", "key") is None
    assert check_history(cluster.history("key")).status == "violation"
    for keys in ((), ("list",)):
        with pytest.raises(UnsuitableHistory, match="RPUSH list x"):
            cluster.history(*keys)


class Counter:
    def __init__(self):
        self.count = 0


def test_key_of_a_replicated_object_has_no_history():
    cluster = SimulatedCluster(1)
    with ReplicatedObject(Counter, cluster.client(1), "counter"):
        cluster.run(1)
    (key,) = cluster.execute(1, "KEYS", "*")
    assert cluster.execute(1, "EXISTS", key) == 1
    with pytest.raises(UnsuitableHistory, match="a replicated object"):
        cluster.history()


class Cell:
    value = None

    def write(self, value):
        self.value = value

    def read(self):
        return self.value


class ForgetfulCell(Cell):
    def write(self, value):
        self.value = self.value or value


@pytest.mark.slow
def test_calls_of_a_replicated_object_are_checked_apart_from_commands():
    cluster = SimulatedCluster(1)
    good, bad = (ReplicatedObject(cls, cluster.client(1), timeout_s=1) for cls in (Cell, ForgetfulCell))
    for cell in (good.proxy, bad.proxy):
        cell.write(1)
        cell.write(2)
        cell.read()
    assert not check_history(cluster.history(), "register").valid
    cluster.execute(1, "SET", "key", "text")
    cycle = []
    cycle.append(cycle)
    bad.proxy.write(cycle)
    with pytest.raises(UnsuitableHistory, match="it ends after"):
        cluster.history(bad.name)
    assert [each.f for each in cluster.history().operations] == ["SET"]
    cluster.crash(1)
    for value in (3, 4):  # The first is sent before the copy knows of the crash.
        good.submit(Cell.write, value).exception()
    history = cluster.history(good.name)
    assert [each.outcome for each in history.operations] == [Outcome.OK] * 3 + [Outcome.INFO, Outcome.FAIL]
    assert check_history(history, "register").valid


def test_outcomes_are_recorded_when_the_reply_arrives():
    cluster = SimulatedCluster(1)
    cluster.submit(1, "SET", "key", "text")
    cluster.run(1)
    with pytest.raises(CommandError):
        cluster.execute(1, "INCR", "key")
    cluster.submit(1, "DEL", "key")
    cluster.crash(1)
    assert [each.outcome for each in cluster.history().operations] == [Outcome.OK, Outcome.OK, Outcome.INFO]


@pytest.mark.parametrize("limit", ["MAX_COMMANDS", "MAX_BYTES"])
def test_history_beyond_its_limit_is_refused(monkeypatch, limit):
    monkeypatch.setattr(_cluster_history, limit, 5)
    cluster = SimulatedCluster(1)
    for _ in range(6):
        cluster.execute(1, "INCR", "count")
    with pytest.raises(UnsuitableHistory, match="ends after"):
        cluster.history("count")
