"""The fast path notices changes of the node's state, and applies again when they have passed."""

import random

import pytest
from tests.support.interleaved_cluster import Interleaved
from tests.support.memory_cluster import encode

from comity.node.fast_path.leader import Leader


class SteppedCluster(Interleaved):
    """Three nodes with a client at the leader."""

    def __init__(self):
        super().__init__(3, ("default", "other"), {"eager_commit": False}, is_fast=True)
        self.rng, self.leader = random.Random(0), self.elect()
        self.follower = self.leader % 3 + 1
        self.run(200)
        self.client = self.connect(self.leader)

    def advance(self, milliseconds):
        for _ in range(milliseconds):
            while any(self.pending.values()):
                self.deliver_one(self.rng)
            self.tick()

    def ask(self, text, milliseconds=5):
        self.submit(self.leader, {self.client: encode(text.split())})
        self.advance(milliseconds)
        return self.received(self.leader, self.client)


def calls_during_ten_writes(cluster, owner, name):
    """Return the results of a method's calls."""
    results, original = [], getattr(owner, name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, lambda *args: results.append(original(*args)) or results[-1])
        assert [cluster.ask("SET k v") for _ in range(10)] == [b"+OK\r\n"] * 10
    return results


def test_renewal_of_the_acl_lease_leaves_the_fast_path():
    cluster = SteppedCluster()
    assert cluster.ask("ACL SETUSER app on nopass +@all ~*", 2500) == b"+OK\r\n"  # Each event is checked.
    assert len(calls_during_ten_writes(cluster, Leader, "_append")) >= 8


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", ["SUBSCRIBE news", "SUBSCRIBE +switch-master", "PSUBSCRIBE news.*"])
def test_writes_need_no_turn_beside_an_idle_subscriber(name):
    cluster = SteppedCluster()
    host, subscriber = cluster.hosts[cluster.leader], cluster.connect(cluster.leader)
    for command in (name, name.replace("SUB", "UNSUB")):
        cluster.submit(cluster.leader, {subscriber: encode(command.split())})
        cluster.advance(5)
        assert len(calls_during_ten_writes(cluster, host, "turn")) < 8


def test_only_a_rejected_member_keeps_a_group_off_the_fast_path():
    cluster = SteppedCluster()
    host = cluster.hosts[cluster.leader]
    host.peers.rejected[4], host.context.on_fast_path = "a removed node", False
    assert len(calls_during_ten_writes(cluster, Leader, "_append")) >= 8

    host.peers.rejected[cluster.follower], host.context.on_fast_path = "a lost disk", False
    progress = host.default.core.followers.progress[cluster.follower]
    match = progress.match
    assert not calls_during_ten_writes(cluster, Leader, "_append")
    assert progress.match == match


@pytest.mark.slow
def test_writes_are_applied_in_steps_again_after_a_conflict_with_a_transaction():
    cluster = SteppedCluster()
    other_client, host = cluster.connect(cluster.follower), cluster.hosts[cluster.leader]
    for events in range(40):  # One of these writes arrives while the transaction has locked its key.
        cluster.submit(cluster.follower, {other_client: encode(("MSET", "other:a", 1, "k", 2))})
        for _ in range(events):
            cluster.deliver_one(cluster.rng)
        assert cluster.ask("SET k 3", 50) == b"+OK\r\n"
    assert host.default.writes.lock_rejections
    assert len(calls_during_ten_writes(cluster, Leader, "apply_queued")) >= 8


@pytest.mark.slow
def test_follower_holds_back_a_transaction_on_locked_keys_in_a_turn():
    cluster = SteppedCluster()
    client, replica = cluster.connect(cluster.follower), cluster.hosts[cluster.follower].default
    locked = 0
    for events in range(60):  # Each event is checked, and some of these transactions meet the lock.
        cluster.submit(cluster.follower, {client: encode(("MULTI",)) + encode(("SET", "k", 3))})
        cluster.advance(2)
        cluster.submit(cluster.leader, {cluster.client: encode(("MSET", "other:a", 1, "k", 2))})
        for _ in range(events):
            cluster.deliver_one(cluster.rng)
        locked += replica.has_locks
        cluster.submit(cluster.follower, {client: encode(("EXEC",))})
        cluster.advance(50)
        assert cluster.received(cluster.follower, client) == b"+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n"
    assert locked


@pytest.mark.slow
def test_commit_notice_is_sent_on_time_and_without_a_turn():
    cluster = SteppedCluster()
    logs = [host.default.core.log for host in cluster.hosts.values()]
    host, stayed_on_fast_path = cluster.hosts[cluster.leader], 0
    for _ in range(10):
        assert cluster.ask("SET k v", 1) == b"+OK\r\n"
        assert len({log.commit for log in logs}) == 2
        cluster.advance(2)
        assert len({log.commit for log in logs}) == 1
        stayed_on_fast_path += host.context.on_fast_path
    assert stayed_on_fast_path >= 8
