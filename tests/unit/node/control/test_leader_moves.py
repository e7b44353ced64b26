"""The move to the preferred leader waits for a replica's copy. No other move does."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.detectors import GrayFailures
from comity.node.control import leader_moves
from comity.node.runtime.config import NodeLimits
from comity.replica import TransferLeadership

pytestmark = pytest.mark.slow


class Copy:
    """`leader` has taken over from `preferred`, which is back, and sends `receiver` a snapshot for 40 s."""

    def __init__(self):
        bounds = NodeLimits(snapshot_chunk_bytes=1100, log_bytes=32_000, transfer_rate_bytes=2500)
        self.cluster = cluster = Cluster(5, bounds=bounds)
        settled_cluster(cluster)
        self.do(1, "KEYSPACE CREATE k REPLICAS 5 OPTION keep_log_bytes 1000 OPTION max_log_bytes 8000")
        cluster.run(1000)
        self.controller = cluster.elect()
        self.preferred = self.replica(1).leader
        self.leader, self.other, self.receiver = sorted({*cluster.hosts} - {self.preferred, self.controller})[
            :3
        ]
        cluster.kill(self.receiver)
        cluster.run(3000)
        for key in range(100):
            self.do(self.leader, f"SET k:{key} {'x' * 1000}")
        cluster.run(3000)
        cluster.kill(self.preferred)
        cluster.run(3000)
        cluster.hosts[self.leads()].administer("k", TransferLeadership(self.leader), lambda _: None)
        cluster.run(500)
        cluster.start(self.receiver)
        cluster.run(2000)
        assert self.sent_bytes()
        cluster.start(self.preferred)
        self.controller = cluster.elect()

    def do(self, node, command):
        assert self.cluster.call(node, tuple(command.split()), within_ms=5000) == b"+OK\r\n"

    def replica(self, node):
        return self.cluster.hosts[node].router.by_name[b"k"]

    def leads(self):
        return self.replica(self.other).leader

    def sent_bytes(self):
        transfer = self.replica(self.leader).core.followers.progress[self.receiver].transfer
        return transfer.acknowledged_bytes if transfer else 0

    def has_copied(self):
        return self.replica(self.receiver).machine.context.keys >= 100

    def run_until(self, condition, within_s):
        for _ in range(10 * within_s):
            self.cluster.run(100)
            if condition():
                return
        raise AssertionError(f"not within {within_s} s")

    def keeps_leader(self, seconds):
        self.cluster.run(1000 * seconds)
        return self.leads() == self.leader and self.sent_bytes() > 0


@pytest.fixture
def copy():
    copy = Copy()
    assert copy.keeps_leader(15)
    return copy


def test_move_to_the_preferred_leader_follows_a_copy_that_was_interrupted_briefly(copy):
    others = {*copy.cluster.hosts} - {copy.receiver}
    copy.cluster.cut = {(node, copy.receiver) for node in others} | {(copy.receiver, node) for node in others}
    assert copy.keeps_leader(12)
    copy.cluster.cut = set()
    copy.run_until(lambda: copy.has_copied() or copy.leads() != copy.leader, 40)
    assert copy.has_copied()
    copy.run_until(lambda: copy.leads() == copy.preferred, 7)


@pytest.mark.parametrize("cause", ["stop", "gray failure", "lead preferred", "lead other", "transfer"])
def test_other_moves_do_not_wait(copy, monkeypatch, cause):
    host = copy.cluster.hosts[copy.leader]
    if cause == "gray failure":
        assert copy.controller != copy.leader
        monkeypatch.setattr(GrayFailures, "nodes_to_avoid", lambda *_: (copy.leader,))
    elif cause == "stop":
        host.router.transfer_leaderships()
    elif cause == "transfer":
        host.administer("k", TransferLeadership(copy.other), lambda _: None)
    else:
        copy.do(copy.other, f"KEYSPACE LEAD k {copy.other if cause == 'lead other' else copy.preferred}")
    copy.run_until(lambda: copy.leads() not in (0, copy.leader), 3)
    assert not copy.has_copied()


def test_choosing_the_sender_as_leader_keeps_its_copy(copy):
    before = copy.sent_bytes()
    copy.do(copy.other, f"KEYSPACE LEAD k {copy.leader}")
    assert copy.keeps_leader(6)
    assert copy.sent_bytes() > before


@pytest.mark.parametrize("trouble", ["dead", "crash loop", "endless"])
def test_copy_that_never_finishes_does_not_pin_the_leader(copy, monkeypatch, trouble):
    monkeypatch.setattr(leader_moves, "MAX_WAIT_NS" if trouble == "endless" else "STALL_NS", 8 * 10**9)
    if trouble == "dead":
        copy.cluster.kill(copy.receiver)
    for _ in range(5):
        if trouble == "crash loop":
            copy.cluster.kill(copy.receiver)
            copy.cluster.start(copy.receiver)
        copy.cluster.run(3000)
    assert copy.leads() == copy.preferred
    assert trouble == "dead" or not copy.has_copied()


@pytest.mark.parametrize("cause", ["restart", "partition"])
def test_preferred_leader_that_is_far_behind_on_the_metadata_group_leads_once_it_has_caught_up(cause):
    bounds = NodeLimits(
        snapshot_chunk_bytes=1100,
        log_bytes=32_000,
        retained_log_bytes=1000,
        backlog_bytes=1,
        transfer_rate_bytes=2500,
    )
    cluster = settled_cluster(Cluster(3, bounds=bounds))
    good = cluster.elect()
    behind = good % 3 + 1
    for command in ("KEYSPACE CREATE k", f"KEYSPACE LEAD k {behind}"):
        assert cluster.call(good, tuple(command.split()), within_ms=5000) == b"+OK\r\n"
    shard = cluster.hosts[good].router.by_name[b"k"]
    for key in range(50):  # A flush stores the catalogue.
        assert cluster.call(good, ("SET", key, "x" * 1000), within_ms=5000) == b"+OK\r\n"
    cluster.run(16_000)
    assert shard.leader == behind
    if cause == "restart":
        cluster.kill(behind)
    else:
        cluster.cut = {pair for node in cluster.hosts for pair in ((node, behind), (behind, node))}
    cluster.run(5000)
    for key in range(100):
        assert cluster.call(good, ("SET", key, "x" * 1000), within_ms=5000) == b"+OK\r\n"
    cluster.run(15_000)
    if cause == "restart":
        cluster.start(behind)
    cluster.cut = set()
    cluster.run(20_000)
    assert cluster.hosts[good].default.core.followers.progress[behind].transfer
    assert shard.leader not in (0, behind)
    cluster.run(40_000)
    assert shard.leader == behind
