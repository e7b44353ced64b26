"""Holders keep their leases while the cluster is down, and dead ones lose them afterwards."""

import pytest

from comity.blocks import Election, Group, Lock, SimulatedCluster
from comity.client.leases import Lease

pytestmark = pytest.mark.slow

LEASE_S = 4
NODES = (1, 2, 3)


def crash(cluster, seconds):
    for node in NODES:
        cluster.crash(node)
    cluster.run(seconds)
    for node in NODES:
        cluster._process(node).boot()


def partition(cluster, seconds):
    cluster.partition(1)
    cluster.partition(2)
    cluster.run(seconds)
    cluster.heal()


def pause(cluster, seconds):
    for node in NODES:
        cluster._process(node).pause()
    cluster.run(seconds)
    for node in NODES:
        cluster._process(node).resume()


def time_of_return_s(cluster):
    """Wait until the cluster answers a read."""
    Lock(cluster.client(3), "unused", lease_s=30).holders()
    return cluster.now_s


@pytest.mark.ci_cases("crash-11", "partition-11", "pause-3.5")
@pytest.mark.parametrize(
    ("outage", "seconds"), [(crash, 11), (crash, 2.5), (partition, 11), (pause, 11), (pause, 3.5)]
)
def test_holders_that_return_after_their_rivals_keep_everything(outage, seconds):
    cluster, changes, events = SimulatedCluster(3), [], []
    holder, rival = cluster.client(1), cluster.client(2)
    lock, lease = Lock(holder, "lock", lease_s=LEASE_S), Lease(holder, "lease", count=2, lease_s=LEASE_S)
    assert (lock.acquire(), lease.acquire()) == (True, True)
    callbacks = {"on_elected": lambda _: events.append("+"), "on_lost": lambda: events.append("-")}
    leader = Election(holder, "job", "a", lease_s=LEASE_S, **callbacks)
    leader.start()
    tokens = lock.token, leader.wait_until_elected(5)
    standby = Election(rival, "job", "b", lease_s=LEASE_S, on_elected=events.append)
    standby.start()
    member = Group(holder, "services", "a", lease_s=LEASE_S)
    member.start()
    Group(rival, "services", lease_s=LEASE_S, on_change=changes.append).start()

    holder.runtime.world.after(round((seconds - 0.01) * 1e9), holder.runtime.pause, 2)
    outage(cluster, seconds)
    if seconds > LEASE_S:
        assert not any([lock.held, lease.held, leader.is_leader, member.is_member])
    assert standby.leader().candidate == "a"
    assert not Lock(rival, "lock").acquire(0)
    with Group(rival, "services") as newcomer:
        assert list(newcomer.members) == ["a"]

    cluster.run(2 * LEASE_S)
    assert all([lock.held, lease.held, member.is_member])
    assert lock.token == tokens[0]
    if seconds > LEASE_S:
        assert events == ["+", "-", "+"]
    assert set(events) <= {"+", "-"}
    assert leader.is_leader
    assert (leader.token > tokens[1]) == ("-" in events)
    assert [(each.joined, each.left) for each in changes] == [(("a",), ())]


@pytest.mark.parametrize("outage", [crash, pause])
def test_dead_holder_loses_everything_one_lease_period_after_the_outage(outage):
    cluster = SimulatedCluster(3)
    holder, rival = cluster.client(1), cluster.client(2)
    lock = Lock(holder, "lock", lease_s=LEASE_S, holder="a")
    lock.acquire()
    Group(holder, "services", "a", lease_s=LEASE_S).start()
    holder.runtime.crash()
    outage(cluster, 11)
    back_s, successor = time_of_return_s(cluster), Lock(rival, "lock")
    cluster.run(LEASE_S - 1)
    assert successor.holders() == ["a"]
    assert successor.acquire(back_s + LEASE_S + 0.5 - cluster.now_s)
    assert successor.token > lock.token
    assert not cluster.execute(2, "EXISTS", "services.members")


def test_dead_holder_of_an_idle_cluster_gets_no_extra_time():
    cluster = SimulatedCluster(3)
    holder = cluster.client(1)
    Lock(holder, "lock", lease_s=LEASE_S).acquire()
    holder.runtime.crash()
    cluster.run(LEASE_S + 0.3)
    assert Lock(cluster.client(2), "lock").acquire(0)


def test_leader_that_closes_during_an_outage_hands_over_at_its_end():
    cluster = SimulatedCluster(3)
    client = cluster.client(1)
    leader = Election(client, "job", "a", lease_s=LEASE_S)
    leader.start()
    leader.wait_until_elected(5)
    client.runtime.world.after(9 * 10**9, client.runtime.spawn, leader._close())
    crash(cluster, 10)
    time_of_return_s(cluster)
    assert Lock(cluster.client(2), "job").acquire(LEASE_S / 2)


@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_lease_outlasts_an_outage_in_each_mode_with_a_log_and_a_change_feed(mode):
    cluster = SimulatedCluster(3)
    cluster.create_keyspace("k", mode)
    cluster.execute(1, "CONFIG", "SET", "k:comity-changes", "yes")
    holder = cluster.client(1)
    Lock(holder, "k:lock", lease_s=LEASE_S, holder="a").acquire()
    Group(holder, "k:services", "a", lease_s=LEASE_S).start()
    holder.runtime.crash()
    crash(cluster, 11)
    assert Lock(cluster.client(2), "k:lock", lease_s=30).holders() == ["a"]
    assert cluster.execute(2, "HLEN", "k:services.members") == 1
    cluster.run(LEASE_S + 0.5)
    assert cluster.execute(2, "EXISTS", "k:{lock}.0", "k:services.members") == 0
