"""A member that returns on an old copy of its data directory is not counted, unless no majority is left."""

from functools import partial
from itertools import cycle, permutations
from random import Random
from unittest.mock import patch

import msgspec
import pytest
from tests.support.memory_client import Client
from tests.support.restored_machines import MODES, OK, Machines, RestoredMachines
from tests.support.waiting import run_until

from comity.node.control.controller import Controller
from comity.node.groups import factory
from comity.node.groups.directory_checks import lost_state_rejection
from comity.node.runtime.config import NodeLimits
from comity.protocols.chain.core import ChainCore
from comity.protocols.primary_backup.core import PrimaryBackupCore
from comity.replica import CoreContext
from comity.replica.logged import RollbackCheck


def with_old_node_3(**options):
    """Return a cluster whose node 3 has just been rolled back, and the disk that it had before."""
    cluster = Machines(**options)
    cluster.write("old")
    copy = cluster.snapshot(3)
    cluster.write("new")
    current = cluster.snapshot(3)
    cluster.roll_back({3: copy})
    return cluster, current


def test_refused_copy_hangs_up_on_a_client_that_would_wait_for_an_outage():
    cluster = Machines()
    assert cluster.call(1, ("CONFIG", "SET", "comity-outage", "wait"), within_ms=3000) == OK
    cluster.write("old")
    copy = cluster.snapshot(3)
    cluster.write("new")
    cluster.roll_back({3: copy})
    cluster.pass_time(1000)
    closed, connection = [], cluster.connect(3)
    cluster.turned = lambda node, turn: closed.extend(turn.close if node == 3 else ())
    cluster.send(3, connection, ("SET", "key", "lost"))
    cluster.pass_time(100)
    assert connection in closed


def test_copy_of_a_running_node_is_refused_until_the_current_directory_returns():
    cluster, current = with_old_node_3()
    cluster.pass_time(1000)
    assert cluster.is_refused(3)
    assert not cluster.hosts[3].readiness.can_serve()
    assert cluster.call(3, ("SET", "key", "lost")).startswith(b"-CLUSTERDOWN this node runs on an old copy")
    cluster.roll_back({3: current})
    cluster.wait_until_ready(1, 2, 3)
    assert cluster.call(3, ("GET", "key")) == b"$3\r\nnew\r\n"
    assert not cluster.accepted_copies()


@pytest.mark.parametrize("is_refused_first", [False, True])
def test_copy_that_another_member_takes_for_empty_stays_out_after_its_acceptance(is_refused_first):
    cluster, _ = with_old_node_3()
    host = cluster.hosts[3]
    if is_refused_first:
        cluster.pass_time(300)
    with patch.object(host.default.machine, "applied", 0):
        host.peers.on_handshake_rejected(2, lost_state_rejection(3))
    for node in (1, 2):
        cluster.hosts[node].wal.progress.forget(3)
    cluster.pass_time(500)
    assert host.peers.up == {1, 2}
    assert not host.default.core.leader
    assert "comity rebuild" in host.health()[1]


@pytest.mark.slow
def test_copy_that_has_written_more_frames_than_it_lost_is_refused_by_restarted_members():
    cluster, _ = with_old_node_3(bounds=NodeLimits(segment_bytes=500, log_bytes=1000, flush_bytes=200))
    cluster.pass_time(2000)
    cluster.write("newer")  # The segments with the last announcement are deleted.
    while cluster.hosts[3].wal.last_sequence <= cluster.hosts[1].wal.progress.recorded[3]:
        cluster.restart(3)
    cluster.restart(1)
    cluster.restart(2)
    cluster.wait_until_ready(1, 2)
    assert cluster.is_refused(3)


@pytest.mark.slow
def test_copy_forms_no_majority_however_long_another_member_is_down():
    cluster, _ = with_old_node_3()
    cluster.kill(1)
    cluster.pass_time(20_000)
    assert cluster.is_refused(3)
    assert not any(host.default.core.leader for host in cluster.hosts.values())
    cluster.start(1)
    cluster.wait_until_ready(1, 2)
    assert cluster.call(2, ("GET", "key")) == b"$3\r\nnew\r\n"


@pytest.mark.slow
def test_copy_that_one_member_refuses_does_not_vote_with_a_member_that_was_away():
    cluster = Machines()
    cluster.write("old")
    copy = cluster.snapshot(3)
    cluster.kill(2)
    cluster.pass_time(2000)
    cluster.write("new")
    cluster.roll_back({3: copy})
    cluster.partitioned = {1, 2}
    cluster.start(2)
    cluster.pass_time(5000)
    assert cluster.is_refused(3)
    assert not cluster.hosts[2].default.core.leader


@pytest.mark.slow
def test_node_that_loses_its_last_frame_is_accepted():
    cluster = Machines()
    cluster.write("value")
    cluster.pass_time(500)
    cluster.kill(3)
    del cluster.segments[3][max(cluster.segments[3])][-1]
    cluster.start(3)
    assert cluster.hosts[3].wal.truncations
    cluster.wait_until_ready(1, 2, 3)


@pytest.mark.slow
@pytest.mark.ci_cases("0", "2", "3")
@pytest.mark.parametrize("seed", range(12))
def test_whole_cluster_starts_from_copies_of_different_ages_with_the_newest_data(seed):
    random = Random(seed)
    cluster, copies = Machines(count := (3, 3, 2, 5)[seed % 4]), {}
    for node in random.sample(range(1, count + 1), count):
        cluster.write(node)
        copies[node] = cluster.snapshot(node)
    cluster.write("lost")
    *older, newest = copies
    cluster.roll_back(copies)
    cluster.wait_until_ready(*copies)
    assert cluster.call(older[0], ("GET", "key"), within_ms=3000) == b"$1\r\n%d\r\n" % newest
    assert cluster.accepted_copies() == set(older)
    cluster.write("again")
    for node in copies:
        cluster.restart(node)
    cluster.wait_until_ready(*copies)
    assert not cluster.accepted_copies()


@pytest.mark.slow
@pytest.mark.ci_cases("37", "38")  # In these orders of handshakes, an outdated refusal could count.
@pytest.mark.parametrize("seed", range(30, 40))
def test_single_copy_is_refused_just_after_copies_were_accepted(seed):
    cluster, copies = Machines(), {}
    for node in (1, 2, 3):
        cluster.write(node)
        copies[node] = cluster.snapshot(node)
    cluster.roll_back(copies)
    # In some orders, a node hears of a refusal after it has accepted the copy, or the copy never hears of it.
    for link in Random(seed).choices(sorted(cluster.cut), k=12):
        if link in cluster.cut:
            cluster.dial(*link)
            cluster.run(1)
    cluster.wait_until_ready(1, 2, 3)
    copy = cluster.snapshot(3)
    cluster.write("new")
    cluster.roll_back({3: copy})
    cluster.pass_time(2000)
    assert cluster.is_refused(3)


@pytest.mark.slow
def test_accepted_copy_that_goes_back_again_alone_is_refused():
    cluster, copies = Machines(), {}
    for node in (1, 2, 3):
        cluster.write(node)
        copies[node] = cluster.snapshot(node)
    cluster.roll_back(copies)
    cluster.wait_until_ready(1, 2, 3)
    copy = cluster.snapshot(1)
    cluster.write("new")
    cluster.roll_back({1: copy})
    # Node 3, which has accepted the first copy, hears of the second before it has checked it.
    for link in ((3, 1), (1, 2)):
        cluster.dial(*link)
        cluster.run(5)
    cluster.pass_time(2000)
    assert cluster.is_refused(1)


@pytest.mark.slow
def test_copies_are_accepted_when_no_single_member_knows_of_both():
    cluster, copies = Machines(), {}
    for node in (1, 2, 3):
        cluster.write(node)
        copies[node] = cluster.snapshot(node)
    cluster.roll_back(copies)
    cluster.hosts[3].wal.progress.forget(1)
    cluster.wait_until_ready(1, 2, 3)
    assert cluster.accepted_copies() == {1, 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "replicas", "is_accepted"),
    [("raft", "3,4,5", True), ("paxos", "3,4,5", True), ("raft", "2,3,4", False), ("chain", "3,4,5", False)],
)
def test_two_copies_of_five_are_accepted_only_if_a_keyspace_needs_them(mode, replicas, is_accepted):
    cluster = Machines(5)
    create = ("KEYSPACE", "CREATE", "q", "REPLICATION", mode, "REPLICAS", 3, "NODES", replicas)
    assert cluster.call(1, create, within_ms=10_000) == OK
    cluster.pass_time(1000)
    copies = {node: cluster.snapshot(node) for node in (4, 5)}
    assert cluster.call(1, ("SET", "q:key", "new"), within_ms=3000) == OK
    cluster.write("new")
    cluster.roll_back(copies)
    cluster.pass_time(4000)
    assert cluster.accepted_copies() == (set(copies) if is_accepted else set())
    assert [cluster.is_refused(node) for node in copies] == [not is_accepted] * 2
    assert cluster.call(1, ("SET", "q:other", "value"), within_ms=5000) == OK
    if mode != "paxos":  # Two copies are a quorum there, without an election.
        assert cluster.call(1, ("GET", "q:key"), within_ms=5000) == b"$3\r\nnew\r\n"


@pytest.mark.slow
def test_node_without_its_membership_does_not_judge_by_the_first_members():
    class Grown(Machines):
        def configured(self, config):
            config = super().configured(config)
            if config.node in dormant:
                return msgspec.structs.replace(config, members=config.members[:2], charters_only=True)
            return config

    dormant = []
    cluster = Grown()
    copy = cluster.snapshot(2)
    cluster.write("new")
    dormant.append(1)
    cluster.restart(1)
    cluster.roll_back({2: copy})
    cluster.pass_time(2000)
    assert cluster.is_refused(2)
    assert not cluster.hosts[1].peers.directories.accepted_copies_ns


@pytest.mark.slow
def test_progress_causes_no_write_of_its_own_and_no_timer_when_idle():
    cluster = Machines()
    cluster.pass_time(1000)
    before = [host.wal.last_sequence for host in cluster.hosts.values()]
    cluster.write("value")
    cluster.pass_time(1000)
    assert [host.wal.last_sequence - 8 for host in cluster.hosts.values()] == before
    for host in cluster.hosts.values():
        assert host.old_copies._timer.deadline_ns > cluster.now_ns + 10**15


HISTORIES = ("restarted", "unnoticed", "created", "removed", "running")
"""What happens between the copies: each node restarts; too little for the progress records; the keyspace is
created; each node is down long enough to leave the view; only writes.
"""
USUAL_CASES = tuple(zip(permutations((1, 2, 3)), cycle(HISTORIES)))


def restored_cluster(mode, order, history):
    """Return a cluster that was put back from copies taken in `order`, with the keyspace `k`."""
    cluster, copies = RestoredMachines(f"{order} {history}"), {}
    if history == "created":
        copies[order[0]] = cluster.snapshot(order[0])
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", *MODES[mode]), within_ms=10_000) == OK
    cluster.pass_time(300)
    for node in order[len(copies) :]:
        for _ in range(3):
            assert cluster.call(node, ("SET", "k:old", node), within_ms=3000) == OK
        if history != "unnoticed":
            cluster.write(node)
        cluster.engines[node].sync()  # Its replica can no longer give up these entries.
        copies[node] = cluster.snapshot(node)
        if history in {"restarted", "removed"}:
            cluster.kill(node)
            cluster.pass_time(2500 if history == "removed" else 0)
            cluster.start(node)
            cluster.wait_until_ready(1, 2, 3)
    cluster.roll_back(copies)
    return cluster


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    ("order", "history"),
    [
        pytest.param(
            order, history, marks=() if history == usual else pytest.mark.soak, id=f"{history}-{order}"
        )
        for order, usual in USUAL_CASES
        for history in HISTORIES
    ],
)
def test_replicas_from_copies_of_different_ages_agree_and_keep_new_writes(mode, order, history):
    check_agreement(restored_cluster(mode, order, history), mode, order)


@pytest.mark.slow
def test_old_async_primary_that_starts_long_before_the_others_waits_for_them():
    cluster = restored_cluster("async", (1, 2, 3), "restarted")
    cluster.kill(2)
    cluster.kill(3)
    cluster.pass_time(3000)
    assert cluster.group_core(1).status()["role"] == "outside"
    cluster.start(2)
    cluster.start(3)
    check_agreement(cluster, "async", (1, 2, 3))


def check_agreement(cluster, mode, order):
    cluster.wait_until_ready(1, 2, 3)
    restored = cluster.call(1, ("GET", "k:old"), within_ms=6000)
    keys = ["k:old", "k:a", "k:b"]
    for key in keys:
        assert cluster.call(order[0], ("SET", key, "new"), within_ms=6000) == OK
    for _ in range(50):
        cluster.pass_time(100)
        cores = [cluster.group_core(node) for node in order]
        if mode == "paxos" or all(
            len(core.current.nodes) == 3 and core.position == cores[0].position for core in cores
        ):
            break
    else:
        raise AssertionError([core.status() for core in cores])
    assert not any(host.peers.last_contradiction for host in cluster.hosts.values())
    # Each replica is read, as after a failover to it.
    for node in order:
        connection = cluster.connect(node)
        cluster.send(node, connection, ("COMITY.CONSISTENCY", "eventual"), *(("GET", key) for key in keys))
        cluster.run(200)
        assert cluster.received(node, connection) == OK + b"$3\r\nnew\r\n" * 3
    if mode == "chain":
        assert restored == b"$1\r\n%d\r\n" % order[-1]


def with_keyspace_on(nodes, mode):
    """Return a cluster whose keyspace `k` has these replicas, of which none leads the metadata group."""
    cluster = RestoredMachines(0, count=max(nodes) + 1)
    assert cluster.hosts[1].default.is_leader
    words = ("KEYSPACE", "CREATE", "k", "REPLICATION", *MODES[mode], "REPLICAS", len(nodes))
    assert cluster.call(1, (*words, "NODES", ",".join(map(str, nodes))), within_ms=10_000) == OK
    assert cluster.set("k:a") == OK
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["broken link", "full disk"])
def test_async_backup_that_once_restarted_takes_over_although_another_cannot_answer(trouble):
    cluster = with_keyspace_on((2, 3, 4), "async")
    cluster.restart(3)
    cluster.wait_until_ready(3)
    if trouble == "full disk":
        cluster.disk_full.add(4)
    else:
        cluster.partitioned = {3, 4}
        cluster.cut |= {(3, 4), (4, 3)}
    cluster.kill(2)
    assert cluster.set("k:a", node=3) == OK
    assert cluster.group_core(3).current.nodes == (3, 4)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["chain", "sync", "async"])
def test_restarted_replica_serves_although_a_joining_node_cannot_answer(mode):
    cluster = with_keyspace_on((2, 3, 4), mode)
    cluster.kill(4)
    run_until(cluster.pass_time, lambda: cluster.group_core(2).current.nodes == (2, 3))

    def fill_disk_on_joining(node, turn):
        if node == 4 and any(
            each.view and each.view.joining for each in cluster.hosts[4].router.replicas.values()
        ):
            cluster.disk_full.add(4)

    cluster.start(4)
    cluster.turned = fill_disk_on_joining
    run_until(cluster.pass_time, lambda: cluster.disk_full)
    assert cluster.set("k:a") == OK
    cluster.restart(2)
    assert cluster.set("k:a") == OK
    assert cluster.group_core(2).current.joining == (4,)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["chain", "sync"])
@patch.object(Controller, "_caught_up_nodes", lambda *_: ())  # Node 3 never finishes joining.
def test_only_member_continues_in_a_new_epoch_if_a_joining_node_is_ahead(mode):
    cluster = with_keyspace_on((2, 3), mode)
    cluster.kill(3)
    run_until(cluster.pass_time, lambda: cluster.group_core(2).current.nodes == (2,))
    cluster.start(3)
    run_until(cluster.pass_time, lambda: cluster.group_core(2).caught_up)
    copy, epoch = cluster.snapshot(2), cluster.group_core(2).current.epoch
    assert [cluster.call(1, ("SET", "k:a", value)) for value in range(3)] == [OK] * 3
    cluster.run(50)
    cluster.roll_back({2: copy})
    assert cluster.set("k:b") == OK
    assert (2, "replica outdated") in {note[:2] for note in cluster.notes}
    assert cluster.group_core(2).current.epoch > epoch


def unchecked(core, name):
    """Return a patch with which one method of a core acts as if the comparison had passed."""
    method = getattr(core, name)

    def mutant(self, *arguments):
        with patch.object(self.rollback, "is_pending", False):
            return method(self, *arguments)

    return core, name, mutant


def ignoring(field):
    """Return a patch with which a primary ignores one field of the replies to its inquiry."""
    method = PrimaryBackupCore.on_inquiry_reply

    def mutant(self, now_ns, sender, message):
        method(self, now_ns, sender, msgspec.structs.replace(message, **{field: 0}))

    return PrimaryBackupCore, "on_inquiry_reply", mutant


def restoring(mode):
    order, history = USUAL_CASES[0]
    return partial(
        test_replicas_from_copies_of_different_ages_agree_and_keep_new_writes, mode, order, history
    )


def nobody_is_ahead(check, peer, is_ahead, count=RollbackCheck.on_report):
    return count(check, peer, False)


def keeping_the_epoch(controller, keyspace, remove=Controller._view_without_outdated):
    view = remove(controller, keyspace)
    return None if view and view.nodes == keyspace.view.nodes else view


MUTANTS = {
    "chain does not compare": (restoring("chain"), RollbackCheck, "on_report", nobody_is_ahead),
    "head opens its epoch first": (restoring("chain"), *unchecked(ChainCore, "must_open_epoch")),
    "chain reads first": (restoring("chain"), *unchecked(ChainCore, "read")),
    "chain reports nothing": (restoring("chain"), ChainCore, "is_outdated", False),
    "primary starts first": (restoring("sync"), *unchecked(PrimaryBackupCore, "assume_role")),
    "primary may lack commits": (restoring("sync"), *ignoring("commit")),
    "primary may lack terms": (restoring("async"), *ignoring("term")),
    "primary reports nothing": (restoring("sync"), PrimaryBackupCore, "is_outdated", False),
    "outdated replica stays": (restoring("sync"), Controller, "_view_without_outdated", lambda *_: None),
    "outdated only member waits": (
        partial(test_only_member_continues_in_a_new_epoch_if_a_joining_node_is_ahead, "sync"),
        Controller,
        "_view_without_outdated",
        keeping_the_epoch,
    ),
    "wait has no limit": (
        partial(test_restarted_replica_serves_although_a_joining_node_cannot_answer, "sync"),
        RollbackCheck,
        "on_timer",
        lambda *_: False,
    ),
    "wait ends without a majority": (
        test_old_async_primary_that_starts_long_before_the_others_waits_for_them,
        factory,
        "CoreContext",
        lambda **fields: CoreContext(**fields | {"has_current_views": lambda: True}),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutant_is_caught(monkeypatch, mutant):
    test, *change = MUTANTS[mutant]
    monkeypatch.setattr(*change)
    with pytest.raises(AssertionError):
        test()


@pytest.mark.slow
def test_gossip_replica_that_restarts_alone_is_not_reported_as_writable():
    cluster = RestoredMachines(1)
    for keyspace in ("g", "weak CONSISTENCY eventual"):
        assert Client(cluster)(f"KEYSPACE CREATE {keyspace} REPLICATION gossip") == b"OK"
    cluster.pass_time(1000)
    for node in (1, 2, 3):
        cluster.kill(node)
    cluster.start(1)
    cluster.pass_time(8000)
    client, readiness = Client(cluster), cluster.hosts[1].readiness
    assert ("CLUSTERDOWN" in client("SET g:a 1"), client("SET weak:a 1")) == (True, b"OK")
    assert [readiness.takes_writes(name) for name in ("g", "weak")] == [False, True]
    assert readiness.availability()["g"].reads
    cluster.start(2)
    cluster.pass_time(5000)
    assert (readiness.takes_writes("g"), Client(cluster)("SET g:a 1")) == (True, b"OK")
