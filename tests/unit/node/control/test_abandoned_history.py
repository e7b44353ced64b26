"""Nodes 1 and 2 go back to snapshots and serve. Node 3 then returns with the history that they abandoned."""

from itertools import product
from random import Random
from unittest.mock import patch

import pytest
from tests.support.restored_machines import MODES, OK, RestoredMachines

from comity.node.control import acceptance
from comity.protocols.raft.committed_terms import CommittedTerms
from comity.protocols.raft.follower import RaftFollower
from comity.protocols.raft.leader import RaftLeader
from comity.replica.logged import DurableLog

ALL_MODES = {"raft": ("raft",), **{mode: MODES[mode] for mode in ("chain", "sync", "async")}}
NEW, NONE = b"$3\r\nnew\r\n", b"$-1\r\n"
KEYS = ("key", "k:key")
HISTORIES = ("keyspace", "both", "restarts")
"""What is abandoned: writes to the keyspace; also writes to the metadata group; also three terms."""
CASES = list(product(ALL_MODES, HISTORIES, (1, 30), ("logged", "flushed", "compacted"), (False, True)))
SAMPLE = Random(0).sample(CASES, 24)
CASE_BY_RULE = {
    (CommittedTerms, "are_missing_from"): ("raft", "restarts", 30, "compacted", False),
    (acceptance, "_knows_two_histories"): ("raft", "restarts", 30, "compacted", False),
    (DurableLog, "check_compacted"): ("raft", "both", 1, "compacted", False),
    (RaftFollower, "may_read_at"): ("chain", "restarts", 1, "compacted", True),
    (RaftLeader, "keep_probing"): ("chain", "restarts", 1, "compacted", True),
}
"""The case that fails without each rule. It must pass with all of them."""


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

    def fill(self, value, count, keys=KEYS):
        for _, key in product(range(count), keys):
            assert self.call(1, ("SET", key, value), within_ms=8000) == OK

    def compact(self, node):
        self.engines[node].sync()
        for group in self.hosts[node].router.log_replicas():
            group.core.compact_all(group.machine.applied)
            self.hosts[node].peers.scheduler.on_input(group)
        self.turn(node)


def restored_without_node_3(seed, mode, history, writes, state):
    cluster = Supervised(seed)
    create = ("KEYSPACE", "CREATE", "k", "REPLICATION", *ALL_MODES[mode])
    assert cluster.call(1, create, within_ms=10_000) == OK
    cluster.fill("before", 1)
    cluster.pass_time(500)
    copies = {node: cluster.snapshot(node) for node in (1, 2)}
    for _ in range(3 if history == "restarts" else 0):
        for node in (1, 2, 3):
            cluster.restart(node)
        cluster.wait_until_ready(1, 2, 3)
    cluster.fill("abandoned", 15, ("k:key", "k:stock") if history == "keyspace" else (*KEYS, "k:stock"))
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


def read_at_node_3(cluster):
    """Return whether node 3 has answered all reads. An answer must be that of the new history."""
    expected = {"key": NEW, "k:key": NEW, "k:stock": NONE}
    connections = {key: cluster.connect(3) for key in expected}
    for key, connection in connections.items():
        cluster.send(3, connection, ("GET", key))
    cluster.pass_time(200)
    replies = {key: cluster.replies.get((3, connection), b"-") for key, connection in connections.items()}
    assert all(reply == expected[key] or reply.startswith(b"-") for key, reply in replies.items()), replies
    return replies == expected


def check_return(mode, history, writes, state, has_leader):
    seed = f"{mode} {history} {writes} {state} {has_leader}"
    cluster, random = restored_without_node_3(seed, mode, history, writes, state), Random(seed)
    for _ in range(2):  # A supervisor starts a failed node again.
        cluster.start(3)
        for node in random.sample((1, 2), random.randrange(3)):
            cluster.hosts[3].wal.progress.forget(node)  # The records lag, so it may refuse only one copy.
        for node in () if has_leader else (1, 2):
            cluster.restart(node)
        assert any(read_at_node_3(cluster) or cluster.hosts[3].fatal for _ in range(100))
        if not cluster.hosts[3].fatal:
            break  # It knew no abandoned entry to be committed, or a snapshot has replaced them.
        assert "comity rebuild" in cluster.hosts[3].fatal
        assert not cluster.hosts[3].health()[0]
        cluster.kill(3)
        cluster.wait_until_ready(1, 2)
    cluster.pass_time(3000)
    assert set(cluster.failures) <= {3}
    serving = [node for node in (1, 2) if not cluster.is_refused(node)]
    assert serving
    for node, key in product(serving, KEYS):
        assert cluster.call(node, ("GET", key), within_ms=8000) == NEW


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, marks=() if case in (*CASE_BY_RULE.values(), *SAMPLE[:5]) else pytest.mark.soak)
        for case in dict.fromkeys([*SAMPLE, *CASE_BY_RULE.values()])
    ],
    ids=str,
)
def test_returning_voter_gives_no_false_reply_and_the_new_writes_stay(case):
    check_return(*case)


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "rule"), CASE_BY_RULE)
def test_return_goes_wrong_without_each_rule(owner, rule):
    with patch.object(owner, rule, return_value=rule == "may_read_at"), pytest.raises(AssertionError):
        check_return(*CASE_BY_RULE[owner, rule])
