"""Nodes 1 and 2 go back to snapshots and serve. Node 3 then returns with the history that they abandoned."""

from itertools import product
from random import Random

import pytest
from tests.support.restored_machines import MODES, OK, RestoredMachines

ALL_MODES = {"raft": ("raft",), **{mode: MODES[mode] for mode in ("chain", "sync", "async")}}
NEW, NONE = b"$3\r\nnew\r\n", b"$-1\r\n"


class Supervised(RestoredMachines):
    """Machines that stop after a fatal error, and keep the reason."""

    def __init__(self, seed):
        self.failures = {}
        super().__init__(seed)

    def _deliver(self, node, turn):
        if fatal := self.hosts[node].fatal:
            self.failures[node] = fatal
            return []
        return super()._deliver(node, turn)

    def fill(self, value, count):
        for _ in range(count):
            for key in ("key", "k:key"):
                assert self.call(1, ("SET", key, value), within_ms=8000) == OK

    def compact(self, node):
        self.engines[node].sync()
        for group in self.hosts[node].router.log_replicas():
            group.core.compact_all(group.machine.applied)
            self.hosts[node].peers.scheduler.on_input(group)
        self.turn(node)


def restored_without_node_3(seed, mode, restarts, writes, state):
    cluster = Supervised(seed)
    create = ("KEYSPACE", "CREATE", "k", "REPLICATION", *ALL_MODES[mode])
    assert cluster.call(1, create, within_ms=10_000) == OK
    cluster.fill("before", 1)
    copies = {node: cluster.snapshot(node) for node in (1, 2)}
    for _ in range(restarts):
        for node in (1, 2, 3):
            cluster.restart(node)
        cluster.wait_until_ready(1, 2, 3)
    cluster.fill("abandoned", 15)
    assert cluster.set("k:stock") == OK
    cluster.pass_time(500)
    if state == "flushed":
        cluster.engines[3].sync()
    if state == "compacted":
        cluster.compact(3)
    cluster.kill(3)
    cluster.roll_back(copies)
    cluster.wait_until_ready(1, 2)
    cluster.pass_time(3000)
    cluster.fill("new", writes)
    cluster.pass_time(500)
    for node in (1, 2) if state == "compacted" else ():
        cluster.compact(node)
    return cluster


def check_return(seed, mode, restarts, writes, state, has_leader):
    cluster = restored_without_node_3(seed, mode, restarts, writes, state)
    for _ in range(2):  # A supervisor starts a failed node again.
        if 3 in cluster.hosts:
            cluster.kill(3)
        cluster.start(3)
        for node in Random(seed).sample((1, 2), Random(seed).randrange(3)):
            cluster.hosts[3].wal.progress.forget(node)  # The records lag, so it may refuse only one copy.
        for node in () if has_leader else (1, 2):
            cluster.restart(node)
        for _ in range(8):
            cluster.pass_time(300)
            for key, value in (("key", NEW), ("k:key", NEW), ("k:stock", NONE)):
                connection = cluster.connect(3)
                cluster.send(3, connection, ("GET", key))
                cluster.pass_time(100)
                reply = cluster.replies.get((3, connection), b"-")
                assert reply == value or reply.startswith(b"-"), (key, reply)
    cluster.pass_time(5000)
    if cluster.hosts[3].fatal:
        assert "comity rebuild" in cluster.failures[3]
        assert not cluster.hosts[3].health()[0]
    else:  # It knew none of the abandoned entries to be committed, or a snapshot has replaced them.
        assert cluster.call(3, ("GET", "k:key"), within_ms=8000) == NEW
        assert state == "logged"
        assert not restarts
    cluster.kill(3)
    cluster.wait_until_ready(1, 2)
    assert set(cluster.failures) <= {3}
    for node, key in product((1, 2), ("key", "k:key")):
        assert cluster.call(node, ("GET", key), within_ms=8000) == NEW


@pytest.mark.slow
@pytest.mark.parametrize("has_leader", [False, True])
@pytest.mark.parametrize("state", ["logged", "flushed", "compacted"])
@pytest.mark.parametrize("writes", [1, 30])
@pytest.mark.parametrize("restarts", [0, 3])
@pytest.mark.parametrize("mode", ALL_MODES)
def test_returning_voter_gives_no_false_reply_and_the_new_writes_stay(
    mode, restarts, writes, state, has_leader
):
    check_return(
        f"{mode} {restarts} {writes} {state} {has_leader}", mode, restarts, writes, state, has_leader
    )
