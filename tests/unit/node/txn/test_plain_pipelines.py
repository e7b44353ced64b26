"""A pipeline's plain commands take effect in order across shards, and are otherwise separate commands."""

from unittest.mock import Mock

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.feed_consumer import Consumer, brief, cluster_with_feed
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settling import run_until_settled

from comity.node.txn.commit.coordinator import TxnCoordinator
from comity.store.commands import two_phase
from comity.version import ALLOW_ANY_ORDER

pytestmark = pytest.mark.slow

KEYS = [f"k:{number}" for number in range(16)]


class HoldingCluster(Cluster):
    """Holds back the frames on chosen links, without losing any."""

    def __init__(self, *args, **options):
        self.held_links, self._frames = set(), []
        super().__init__(*args, **options)

    def turned(self, node, turn):
        self._frames += [(node, *frame) for frame in turn.frames if (node, frame[0]) in self.held_links]
        turn.frames = [frame for frame in turn.frames if (node, frame[0]) not in self.held_links]

    def hold(self, *pairs):
        self.held_links.update({*pairs, *(pair[::-1] for pair in pairs)})

    def release(self):
        while self._frames:
            self.deliver_frame(*self._frames.pop(0))
        self.held_links.clear()


def sharded(layout="REPLICAS 1", kind=HoldingCluster):
    cluster = started(kind=kind)
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE k SHARDS 6 {layout}") == OK
    run_until_settled(cluster)
    assert client.pipeline(*(["SET", key, 0] for key in KEYS)) == [OK] * len(KEYS)
    cluster.run(100)
    return cluster, client


def key_at(cluster, node):
    """Return a key whose only replica is at a node."""
    table, held = cluster.hosts[1].router.tables[0], cluster.hosts[node].router.replicas
    return next(key for key in KEYS if table.route_key(key.encode()).number in held)


def increments(*keys):
    return [["INCR", key] for key in keys * 3]


def before_outcomes(monkeypatch, action):
    """Call `action` once, when a coordinator has all votes and has yet to send the outcome."""
    on_decided = TxnCoordinator._on_decided

    def act(self, decided):
        monkeypatch.setattr(TxnCoordinator, "_on_decided", on_decided)
        action()
        on_decided(self, decided)

    monkeypatch.setattr(TxnCoordinator, "_on_decided", act)


@pytest.mark.soak_combinations
@pytest.mark.parametrize("repeats", [1, 5])
@pytest.mark.parametrize("has_ids", [False, True])
def test_write_does_not_overtake_one_for_a_slow_shard(repeats, has_ids):
    cluster, client = sharded()
    slow, fast = key_at(cluster, 3), key_at(cluster, 2)
    cluster.hold((1, 3))
    commands = [["INCR", key] for key in (slow, fast) * repeats]
    client.send(
        *(["CLIENT", "ONCE", "me", at, *each] if has_ids else each for at, each in enumerate(commands, 1))
    )
    cluster.run(50)
    assert Client(cluster, 2)(["GET", fast]) == b"0"
    cluster.release()
    assert client.receive(2 * repeats) == [1 + at // 2 for at in range(2 * repeats)]


@pytest.mark.parametrize("repeats", [1, 5])
def test_read_does_not_overtake_one_for_a_slow_shard(repeats):
    cluster, client = sharded()
    flag, data = key_at(cluster, 3), key_at(cluster, 2)
    cluster.hold((1, 3))
    client.send(*[["GET", flag], ["GET", data]] * repeats)
    cluster.run(20)
    assert Client(cluster, 2).pipeline(["SET", data, 1], ["SET", flag, 1]) == [OK, OK]
    cluster.release()
    assert client.receive(2 * repeats, within_ms=10_000) == [b"1"] * 2 * repeats


def test_client_that_allows_any_order_does_not_wait_for_a_slow_shard():
    cluster, client = sharded()
    slow, fast = key_at(cluster, 3), key_at(cluster, 2)
    assert client(ALLOW_ANY_ORDER) == OK
    cluster.hold((1, 3))
    client.send(*increments(slow, fast))
    cluster.run(50)
    assert Client(cluster, 2)(["GET", fast]) == b"3"


@pytest.mark.parametrize("setup", [[], ["ACL SETUSER app on >secret ~k:* +incr", "AUTH app secret"]])
def test_long_pipeline_costs_each_shard_two_log_entries_and_shows_each_command(setup):
    cluster, client = sharded("")
    monitor = Client(cluster)
    assert [*map(client, setup), monitor("MONITOR")] == [OK] * (len(setup) + 1)
    cluster.run(600)
    shards = dict.fromkeys(cluster.hosts[1].router.tables[0].route_keys([key.encode() for key in KEYS]))
    before = [each.machine.applied for each in shards]
    assert client.pipeline(*increments(*KEYS)) == [count for count in (1, 2, 3) for _ in KEYS]
    assert {each.machine.applied - at for each, at in zip(shards, before, strict=True)} == {2}
    assert [line.split(b"] ")[1] for line in monitor.receive()] == [
        f'"INCR" "{key}"'.encode() for key in KEYS * 3
    ]


def test_user_is_denied_only_the_forbidden_commands():
    _, client = sharded("")
    assert client.pipeline("ACL SETUSER app on >secret ~k:* +incr", "AUTH app secret") == [OK, OK]
    replies = client.pipeline(*increments(*KEYS, "other"))
    assert all(reply.startswith("NOPERM") for reply in replies[len(KEYS) :: len(KEYS) + 1])
    assert replies[-1 - len(KEYS) : -1] == [3] * len(KEYS)


def test_slow_coordinator_fails_no_command(monkeypatch):
    cluster, client = sharded()
    hold_outcomes = Mock()
    before_outcomes(monkeypatch, lambda: monkeypatch.setattr(TxnCoordinator, "_send", hold_outcomes))
    client.send(*increments(key_at(cluster, 2), key_at(cluster, 3)))
    cluster.run(2000)
    monkeypatch.undo()
    assert all(cluster.hosts[node].router.locked_replicas() for node in (2, 3))
    cluster.hosts[1].coordinator._send([each for call in hold_outcomes.mock_calls for each in call.args[0]])
    assert client.receive(6) == [1, 1, 2, 2, 3, 3]


@pytest.mark.ci_cases("REPLICAS 1")
@pytest.mark.parametrize("layout", ["", "REPLICAS 1", "REPLICATION chain"])
def test_contending_pipelines_see_each_other_in_order_and_never_fail(layout):
    cluster, _ = sharded(layout)
    writers, readers = ([Client(cluster, node) for node in (1, 2, 3)] for _ in range(2))
    for _ in range(10):
        for writer, reader in zip(writers, readers, strict=True):
            writer.send(*(["INCR", key] for key in KEYS))
            reader.send(*(["GET", key] for key in reversed(KEYS)))
            cluster.run(1)
        assert all(isinstance(reply, int) for each in writers for reply in each.receive(len(KEYS)))
        for values in ([*map(int, reader.receive(len(KEYS)))] for reader in readers):
            assert values == sorted(values)
    assert writers[0](["MGET", *KEYS]) == [b"30"] * len(KEYS)


def test_error_fails_only_its_own_command():
    _, client = sharded()
    replies = client.pipeline(*(each for key in KEYS for each in (["LPUSH", key, 1], ["INCR", key])))
    assert all(reply.startswith("WRONGTYPE") for reply in replies[::2])
    assert replies[1::2] == [1] * len(KEYS)


def test_limit_of_transactions_refuses_no_command(monkeypatch):
    _, client = sharded()
    monkeypatch.setattr(two_phase, "_work_limit_error", lambda _: b"-ERR a transaction cannot do that\r\n")
    assert client.pipeline(*increments(*KEYS))[-len(KEYS) :] == [3] * len(KEYS)


def test_shard_that_is_lost_before_its_vote_leaves_no_other_key_locked():
    cluster, client = sharded()
    healthy, lost = key_at(cluster, 2), key_at(cluster, 3)
    cluster.hold((1, 3))
    client.send(*increments(healthy, lost))
    cluster.run(10)
    assert cluster.hosts[2].router.locked_replicas()
    cluster.kill(3)
    assert Client(cluster, 2)(["GET", healthy], within_ms=400) in (b"0", b"1")
    replies = client.receive(6, within_ms=20_000)
    assert replies[::2] == [1, 2, 3]
    assert all(reply.startswith(("CLUSTERDOWN", "INDETERMINATE")) for reply in replies[1::2])


def test_shard_that_is_lost_after_its_vote_leaves_only_its_own_commands_unknown(monkeypatch):
    cluster, client = sharded()
    healthy, lost = key_at(cluster, 2), key_at(cluster, 3)
    before_outcomes(monkeypatch, lambda: cluster.hold((1, 3), (2, 3)))
    client.send(*increments(healthy, lost), ["GET", lost])
    cluster.run(10)
    assert Client(cluster, 2)(["GET", healthy], within_ms=20) == b"3"
    *replies, read = client.receive(7, within_ms=20_000)
    assert replies[::2] == [1, 2, 3]
    assert [reply.split()[0] for reply in (*replies[1::2], read)] == [*["INDETERMINATE"] * 3, "CLUSTERDOWN"]


def test_loss_of_a_shard_and_of_the_coordinator_leaves_no_other_key_locked(monkeypatch):
    cluster, client = sharded()
    healthy, lost = key_at(cluster, 2), key_at(cluster, 3)
    before_outcomes(monkeypatch, lambda: cluster.hold((1, 2), (1, 3), (2, 3)))
    client.send(*increments(healthy, lost))
    cluster.run(10)
    assert cluster.hosts[2].router.locked_replicas()
    cluster.run(4000)
    assert not cluster.hosts[2].router.locked_replicas()
    cluster.release()
    assert client.receive(6) == [1, 1, 2, 2, 3, 3]  # Both shards have aborted, so it runs again.


def test_shard_that_misses_the_commit_learns_it_from_another(monkeypatch):
    cluster, client = sharded()
    decided, missing = key_at(cluster, 2), key_at(cluster, 3)
    before_outcomes(monkeypatch, lambda: cluster.hold((1, 3)))
    client.send(*increments(decided, missing))
    cluster.run(10)
    assert Client(cluster, 3)(["GET", missing]) == b"3"
    cluster.release()
    assert client.receive(6) == [1, 1, 2, 2, 3, 3]


def test_commands_of_a_shard_that_gave_up_alone_are_not_acknowledged(monkeypatch):
    cluster, client = sharded()
    decided, alone = key_at(cluster, 2), key_at(cluster, 3)
    before_outcomes(monkeypatch, lambda: cluster.hold((1, 3), (2, 3)))
    client.send(*increments(decided, alone))
    cluster.run(4000)
    cluster.release()
    replies = client.receive(6)
    assert replies[::2] == [1, 2, 3]
    assert all(reply.startswith("TRYAGAIN the pipeline stalled") for reply in replies[1::2])
    assert client(["MGET", decided, alone]) == [b"3", b"0"]


def test_commands_before_a_stuck_key_do_not_wait_for_it():
    cluster, client = sharded()
    free, stuck, lost = (key_at(cluster, node) for node in (2, 1, 3))
    cluster.hold((1, 3), (2, 3))
    Client(cluster, 1).send(["MSET", stuck, 1, lost, 1])
    cluster.run(10)
    client.send(*increments(free, stuck))
    cluster.run(600)
    assert Client(cluster, 2)(["GET", free], within_ms=20) == b"1"


@pytest.mark.parametrize("command", ["SCAN 0", "KEYS k:*", "RPOP k:queue"])
def test_steady_pipelines_starve_no_other_command(command):
    cluster, reader = sharded("", DelayedCluster)
    cluster.distant, cluster.one_way_ms = {1, 2, 3}, 1
    writers = [Client(cluster, 1 + at % 3) for at in range(6)]
    for turn in range(150):
        number = turn % len(writers)
        writes = [[("INCR", "DEL")[turn // len(writers) % 2], f"{key}:{number}"] for key in KEYS[:8]]
        writers[number].send(*writes, "LPUSH k:queue 1")
        if turn == 20:
            reader.send(command)
        if replies := reader.receive(within_ms=2):
            break
    assert [isinstance(reply, list | bytes) for reply in replies] == [True]


def test_change_feed_has_an_event_for_each_command():
    cluster, client = cluster_with_feed("SHARDS 4")
    run_until_settled(cluster)
    consumer, keys = Consumer(cluster), [f"o:{number}".encode() for number in range(8)]
    client.pipeline(*increments(*keys))
    events = brief(consumer.drain())
    assert [[each for each in events if each[1] == key] for key in keys] == [
        [(b"incrby", key, value) for value in (b"1", b"2", b"3")] for key in keys
    ]


def test_unknown_outcomes_from_healthy_shards_stop_no_later_command():
    cluster, client = sharded()
    keys, too_large_to_store = [key_at(cluster, node) for node in (1, 2, 3)], b"v" * (2 << 20)
    requests = [f"CLIENT ONCE {key} 1 GETDEL {key}" for key in keys]
    for key, request in zip(keys, requests, strict=True):
        assert client(["SET", key, too_large_to_store]) == OK
        assert client(request) == too_large_to_store
    replies = client.pipeline(*requests, *(["INCR", key] for key in keys))
    assert [reply[:13] for reply in replies[:3]] == ["INDETERMINATE"] * 3
    assert replies[3:] == [1] * 3
