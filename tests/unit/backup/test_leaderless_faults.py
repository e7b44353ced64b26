"""A recovery point of a leaderless keyspace has every acknowledged write, or says that it may not."""

import random

import pytest
from tests.support.backup_cluster import image_contents
from tests.support.backup_setup import start_backup

from comity.backup import keyed_copy
from comity.backup.format import WHOLE
from comity.backup.replay import read_restore_point
from comity.node.runtime.messages.backup import Changed, GetCatalogue, Read
from comity.ops.restore.restore import keyspace_notes


def cut(*pairs):
    return {link for one, other in pairs for link in ((one, other), (other, one))}


def with_keyspace(args):
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", *args.split())
    backup.do("SET", "k:n", 1)
    backup.moment()
    return backup


def restore_notes(backup, name):
    point = read_restore_point(backup.archive, name)
    return " ".join(
        keyspace_notes(backup.image(name), point, ["k"], backup.archive.list_packs(), partial=False)
    )


def group_record(backup, name):
    return next(
        each for each in read_restore_point(backup.archive, name).groups.values() if each.group.name == "k"
    )


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("fate", "delay_s"),
    [
        ("stays down", 0),
        ("stays down", 12),
        ("restarts", 0),
        ("unreachable for the backup", 0),
        ("long unreachable for the backup", 3),
    ],
)
@pytest.mark.parametrize("is_forgotten", [False, True])
def test_write_that_reaches_its_majority_after_the_backup_read_the_key_is_not_lost(
    fate, delay_s, is_forgotten, monkeypatch
):
    if is_forgotten:
        monkeypatch.setattr(keyed_copy, "MAX_RECENT_KEYS", 0)
    backup = with_keyspace("paxos")
    cluster = backup.cluster
    (copy,) = backup.taker._leaderless_copies.values()
    copy._read_address = "3"
    assert backup.do("INCR", "k:n") == 2
    cluster.cut = cut((1, 2), (1, 3))
    client = cluster.connect(1)
    cluster.send(1, client, ("INCR", "k:n"))  # Only node 1 accepts it, and reports the key.
    assert image_contents(backup.image(backup.moment())) == {b"k:n": b"2"}
    group = cluster.hosts[1].router.replicas[copy.number]
    if fate.startswith("long"):
        backup.unreached = {2}
    for _ in range(delay_s):
        group.deadlines.on_progress(group.oldest_ns())  # As for a large value on a narrow link.
        cluster.run(1000)
        backup.once()
    cluster.cut = cut((1, 3), (2, 3))
    for _ in range(3000):
        cluster.run(1)
        if (1, client) in cluster.replies:
            break
    assert cluster.received(1, client) == b":3\r\n"
    if "unreachable" in fate:
        backup.unreached = {2}
    else:
        cluster.kill(2)
    cluster.cut = set()
    if fate == "restarts":
        cluster.start(2)
    if is_forgotten and not backup.unreached:
        assert not backup.once()
        assert copy.base is not None  # Partial recovery points keep the keyspace.
    elif is_forgotten:
        assert not backup.once()
        backup.unreached = set()
        assert backup.once()  # Node 2 still has its list of changes, so no scan is needed.
    assert image_contents(backup.image(backup.moment())) == {b"k:n": b"3"}


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("args", ["gossip", "quorum OPTION r 1 OPTION w 1"])
def test_recovery_point_names_a_partitioned_replica_until_it_is_back(args):
    backup = with_keyspace(args)
    assert group_record(backup, backup.moment()).cut_off == ()
    backup.cluster.cut = cut((1, 3), (2, 3))
    backup.cluster.run(1500)
    assert backup.cluster.call(3, ("SET", "k:a", 1), within_ms=500) == b"+OK\r\n"
    assert "k may miss acknowledged writes: node 3 could not" in restore_notes(backup, backup.moment())
    assert "keyspace k" in backup.taker.warning
    backup.cluster.cut = set()
    for _ in range(120):
        backup.cluster.run(500)
        if all(backup.cluster.call(node, ("GET", "k:a")) == b"$1\r\n1\r\n" for node in (1, 2)):
            break
    name = backup.moment()
    assert (group_record(backup, name).cut_off, backup.taker.warning) == ((), "")
    assert image_contents(backup.image(name))[b"k:a"] == b"1"
    assert "that had not reached every replica yet" in restore_notes(backup, name)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("args", "cut_off"),
    [("gossip", (3,)), ("quorum OPTION r 3 OPTION w 1", (3,)), ("quorum", ()), ("paxos", ())],
)
def test_recovery_point_names_an_absent_replica_only_if_it_alone_may_hold_a_write(args, cut_off):
    backup = with_keyspace(args)
    backup.moment()
    backup.unreached = {3}
    name = backup.moment()
    assert group_record(backup, name).cut_off == cut_off
    assert ("may miss" in restore_notes(backup, name)) == bool(cut_off)


def run_with_faults(args, seed):
    backup, rng = with_keyspace(args), random.Random(seed)
    cluster, waiting, acknowledged = backup.cluster, [], [1]

    def between():
        node = rng.randint(1, 3)
        if rng.random() < 0.3:
            waiting.append((node, cluster.connect(node)))
            cluster.send(*waiting[-1], ("INCR", "k:n"))
        if rng.random() < 0.1:
            cluster.cut = cut(*rng.sample([(1, 2), (1, 3), (2, 3)], rng.randrange(3)))
        if rng.random() < 0.01:
            cluster.kill(node)
            cluster.start(node)
        cluster.run(rng.randrange(8))
        acknowledged.extend(
            int(reply[1:]) for each in waiting if (reply := cluster.received(*each))[:1] == b":"
        )

    backup.between, checked = between, 0
    for _ in range(25):
        backup.unreached = {rng.randint(1, 3)} if rng.random() < 0.4 else set()
        minimum = max(acknowledged)
        if backup.once() and (name := max(backup.archive.list_packs())).kind == WHOLE:
            assert int(image_contents(backup.image(name))[b"k:n"]) >= minimum
            checked += 1
    return checked


@pytest.mark.slow
@pytest.mark.ci_cases("0")
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))]
)
def test_whole_recovery_point_of_paxos_has_every_earlier_acknowledged_increment(seed):
    assert run_with_faults("paxos", seed)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("args", ["paxos", "gossip", "gossip REPLICAS 1", "quorum"])
@pytest.mark.parametrize("late", [GetCatalogue, Changed, Read])
def test_replies_that_miss_their_timeout_lose_no_write(args, late, monkeypatch):
    backup = with_keyspace(args)
    backup.do("SET", "k:n", 2)
    with monkeypatch.context() as patch:
        backup.ignore(patch, lambda _, request: type(request) is late)
        backup.once()
    assert image_contents(backup.image(backup.moment())) == {b"k:n": b"2"}
