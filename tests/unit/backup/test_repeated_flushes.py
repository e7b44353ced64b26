"""Flushes with no write between them are one event, and undoing it restores what they have deleted."""

import random
from functools import partial

import pytest
from tests.support.backed_up_events import KEYS, backed_up, before, contents
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

from comity.keyspaces.destructive_events import find_number
from comity.node.dispatch.flushes.destructive import _Recording
from comity.node.dispatch.flushes.repeated import RepeatedFlushes
from comity.node.dispatch.scatter_gather import ScatterGather
from comity.ops.deploy.undo import choose_event
from comity.store.state.probe_keys import make_probe_key
from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow

LEADERLESS = ("paxos", "quorum", "gossip")
MODES = (
    "raft SHARDS 3",
    "raft SHARDS 3 REPLICAS 1",
    "chain",
    "primary-backup",
    *LEADERLESS,
    "paxos REPLICAS 1",
)


def delay_steps(cluster, monkeypatch, delay_ms):
    """Delay the steps of each flush, and its part in each shard, since messages take no time here."""

    def delayed(step):
        def start(owner, *args):
            recorder = cluster.hosts[getattr(owner, "recorder", owner).context.node].recorder
            recorder.delay(delay_ms() * MILLISECOND_NS, partial(step, owner, *args))

        return start

    for name in ("_write_markers", "_add_event", "_run_command"):
        monkeypatch.setattr(_Recording, name, delayed(getattr(_Recording, name)))
    monkeypatch.setattr(ScatterGather, "_start_next", delayed(ScatterGather._start_next))


def run_workload(mode, seed, monkeypatch):
    """Mix writes with flushes at several nodes. Each flush that follows a write must have an event."""
    backup, _ = backed_up(f"KEYSPACE CREATE :db1 REPLICATION {mode}", nodes=3)
    cluster, draw = backup.cluster, random.Random(f"{mode}/{seed}")
    clients, probe_key = [Client(cluster, node, 1) for node in (1, 2, 3)], make_probe_key(b"p")
    command, expected = draw.choice(("FLUSHDB", "FLUSHALL")), []
    delay_steps(cluster, monkeypatch, partial(draw.randrange, 15))

    def flush_at_once(senders):
        for each in senders:
            each.send(command)
            cluster.run(draw.choice((0, 0, 1, 3)))
        if mode.startswith(LEADERLESS):
            cluster.run(50)
            backup.moment()
        assert [each.receive() for each in senders] == [[OK]] * len(senders)

    for step, action in enumerate(
        ["write", *draw.sample(["write", "write and delete", "probe", "other"], 4)]
    ):
        writer = draw.choice(clients)
        if action == "write":
            expected.append(dict.fromkeys(draw.sample(KEYS, draw.choice((1, 6))), str(step)))
            assert all(writer(f"SET {key} {step}") == OK for key in expected[-1])
        elif action == "write and delete":
            assert writer.pipeline("SET k v", "DEL k") == [OK, 1]
            expected.append({})
        elif action == "probe":
            assert writer(["SET", probe_key, "v"]) == OK
        elif command == "FLUSHDB":
            assert Client(cluster)("SET other-database v") == OK
        draw.shuffle(clients)
        for senders in draw.choice(([clients], [clients[:2], clients[2:]], [[each] for each in clients])):
            flush_at_once(senders)
    assert [each.is_done for each in cluster.events()] == [True] * len(expected)
    events = cluster.events()
    assert all(find_number(events, number) for number in range(1, 16))
    assert choose_event(events, 15) is choose_event(events, None)
    for position, keys in enumerate(expected):
        found = before(backup, position)
        assert (contents(found, ":db1"), found.incomplete_groups) == (keys, set())


@pytest.mark.ci_cases("raft SHARDS 3", "chain", "paxos")
@pytest.mark.parametrize("mode", MODES)
def test_generated_flushes_leave_one_event_for_each_state_that_they_destroy(mode, monkeypatch):
    run_workload(mode, 0, monkeypatch)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("mode", MODES)
def test_further_generated_flushes(mode, seed, monkeypatch):
    run_workload(mode, seed, monkeypatch)


@pytest.mark.parametrize("mode", ["raft", "paxos"])
def test_write_that_a_running_flush_deletes_keeps_its_event(mode, monkeypatch):
    cluster = started(3, RecordingCluster)
    assert Client(cluster)(f"KEYSPACE CREATE :db1 REPLICATION {mode}") == OK
    flusher, writer, outcomes = Client(cluster, 2, 1), Client(cluster, 3, 1), set()
    delay_steps(cluster, monkeypatch, lambda: 10)
    for delay_ms in range(0, 60, 8):
        assert flusher.pipeline("SET k v", "FLUSHDB") == [OK, OK]
        count = len(cluster.events())
        flusher.send("FLUSHDB")
        cluster.run(delay_ms)
        assert (writer("SET k v"), flusher.receive()) == (OK, [OK])
        outcomes.add((writer("EXISTS k"), len(cluster.events()) - count))
    assert outcomes - {(1, 1)} == {(0, 1), (1, 0)}


@pytest.mark.parametrize("mode", ["raft", "gossip"])
def test_restart_hides_no_write(mode):
    cluster = started(1, RecordingCluster)
    assert Client(cluster)(f"KEYSPACE CREATE :db1 REPLICATION {mode}") == OK
    assert Client(cluster, 1, 1).pipeline("FLUSHDB", "SET k v") == [OK, OK]
    cluster.run(200)
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    assert Client(cluster, 1, 1)("FLUSHDB") == OK
    assert len(cluster.events()) == 2


def test_flush_does_not_merge_into_one_that_never_ran(monkeypatch):
    cluster = started(1, RecordingCluster)
    with monkeypatch.context() as patch:
        patch.setattr(_Recording, "_run_command", lambda _: None)
        Client(cluster).send("FLUSHDB")
        assert cluster.events()
    assert Client(cluster).pipeline("SET k v", "FLUSHDB", "FLUSHALL") == [OK] * 3
    assert [(each.number, each.is_done) for each in cluster.events()] == [(1, False), (2, True)]


def test_flush_succeeds_and_keeps_its_event_if_a_node_does_not_report_its_writes(monkeypatch):
    # The peers fall silent between the two queries of the second flush.
    answers, answer = iter([True] * 4 + [False] * 4), RepeatedFlushes.on_query
    monkeypatch.setattr(RepeatedFlushes, "on_query", lambda *args: next(answers) and answer(*args))
    cluster = started(3, RecordingCluster)
    assert Client(cluster)("KEYSPACE CREATE :db1 REPLICATION quorum") == OK
    assert [Client(cluster, node, 1)("FLUSHDB") for node in (1, 2, 3)] == [OK] * 3
    assert [each.is_done for each in cluster.events()] == [True] * 3


def test_new_index_counts_as_a_write():
    cluster = started(1, RecordingCluster)
    commands = ["FT.CREATE i SCHEMA t TAG", "FLUSHALL", "FLUSHALL"] * 2
    assert Client(cluster).pipeline(*commands) == [OK] * 6
    assert [each.number for each in cluster.events()] == [1, 3]
