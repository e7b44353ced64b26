"""The life of a group's members, in virtual time."""

import asyncio
from datetime import timedelta

import pytest

from comity.blocks import (
    AsyncGroup,
    CommandError,
    ConsistentHashPartitioner,
    Election,
    Group,
    GroupChange,
    RangePartitioner,
    SimulatedCluster,
)

pytestmark = pytest.mark.slow
KEYS = [f"job:{number}" for number in range(30)]


@pytest.fixture
def cluster():
    return SimulatedCluster(1)


def started(client, *arguments, lease_s=2, **options):
    group = Group(client, "g", *arguments, lease_s=lease_s, **options)
    group.start(10)
    return group


def test_observer_learns_of_join_update_and_departure(cluster):
    changes = []
    observer = started(cluster.client(1), on_change=changes.append)
    assert (observer.members, observer.owner("k"), observer.owns("k")) == ({}, None, False)
    with Group(cluster.client(1), "g", "é 1", {"port": 1}, lease_s=600) as member:
        assert member.is_member
        member.members["é 1"].clear()
        assert member.members == {"é 1": {"port": 1}}
        assert observer.wait_until(len, 1)
        member.update("a\nb")
        assert observer.wait_until(lambda members: members == {"é 1": "a\nb"}, 1)
        member.update("a\nb")
        assert not observer.wait_until(lambda members: not members, 0.5)
    assert observer.wait_until(lambda members: not members, 1)
    assert changes == [
        GroupChange({"é 1": {"port": 1}}, ("é 1",), (), (), False),
        GroupChange({"é 1": "a\nb"}, (), (), ("é 1",), False),
        GroupChange({}, (), ("é 1",), (), False),
    ]
    assert cluster.execute(1, "DBSIZE") == 0


def test_paused_member_loses_its_keys_and_gets_them_back(cluster):
    client, changes = cluster.client(1), []
    b, a = started(cluster.client(1), "b"), started(client, "a", on_change=changes.append)
    share = [key for key in KEYS if ConsistentHashPartitioner(["a", "b"]).owner(key) == "a"]
    assert b.wait_until(lambda members: "a" in members, 1)
    assert list(filter(a.owns, KEYS)) == [key for key in KEYS if not b.owns(key)] == share
    client.runtime.pause(3)
    assert b.wait_until(lambda members: "a" not in members, 2.5)
    assert all(map(b.owns, KEYS))
    assert not any(map(a.owns, KEYS))
    cluster.run(2)
    assert list(filter(a.owns, KEYS)) == [key for key in KEYS if not b.owns(key)] == share
    assert [changes[at].is_member for at in (0, 1, -1)] == [True, False, True]


def test_member_is_told_of_outage_and_returns_with_latest_data():
    cluster, changes = SimulatedCluster(), []
    member = started(cluster.client(1), "a", 1, on_change=changes.append)
    cluster.partition(1)
    cluster.run(2)
    assert changes[-1] == GroupChange({"a": 1}, (), (), (), False)
    member.update(2)
    cluster.heal()
    assert member.wait_until(lambda members: members == {"a": 2} and member.is_member, 10)


def test_restarted_member_replaces_itself_at_once(cluster):
    client, changes = cluster.client(1), []
    started(client, "a", lease_s=600)
    started(cluster.client(1), on_change=changes.append)
    client.runtime.crash()
    assert started(cluster.client(1), "a").is_member
    cluster.run(0.5)
    assert changes[1:] == [GroupChange({"a": None}, ("a",), ("a",), (), False)]


def test_replaced_member_neither_removes_nor_replaces_its_successor(cluster, caplog):
    first, second, third = (started(cluster.client(1), "a", number) for number in (1, 2, 3))
    first.close()
    second.update(4)
    assert not third.wait_until(lambda members: members != {"a": 3}, 3)
    assert (second.owns("k"), third.owns("k")) == (False, True)
    assert "another process" in caplog.text
    third.close()
    assert second.wait_until(lambda members: members == {"a": 4} and second.is_member, 1)


def test_member_returns_after_flush(cluster):
    started(cluster.client(1), "a")
    cluster.execute(1, "FLUSHALL")
    assert started(cluster.client(1)).wait_until(len, 2)


def test_callback_may_raise_update_and_close(cluster, caplog):
    seen = []

    def on_change(change):
        seen.append((change.members["a"], change.is_member))
        if change.members["a"] == 1:
            group.update(2)
            raise KeyError("from the callback")
        group.close()

    group = Group(cluster.client(1), "g", "a", 1, on_change=on_change)
    group.start()
    assert not group.wait_until(lambda _: False)
    group.close()
    assert seen == [(1, True), (2, True), (2, False)]
    assert "from the callback" in caplog.text
    assert cluster.execute(1, "DBSIZE") == 0


def test_start_that_times_out_or_is_cancelled_never_joins(cluster):
    async def cancel():
        task = asyncio.create_task(AsyncGroup(cluster.client(1), "g", "b").start())
        for _ in range(5):
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    cluster.crash(1)
    with pytest.raises(TimeoutError, match="closed"):
        Group(cluster.client(1), "g", "a").start(0.5)
    asyncio.run(cancel())
    cluster.restart(1)
    assert not started(cluster.client(1)).wait_until(len, 2)


@pytest.mark.parametrize("member", [None, "a"])
def test_unsuitable_key_or_keyspace_fails_start(cluster, member):
    cluster.create_keyspace("loose", "gossip")
    cluster.execute(1, "SET", "text.members", "x")
    cluster.execute(1, "HSET", "hash.members", "a", "x")
    for name, error in (("loose:g", ValueError), ("text", CommandError), ("hash", ValueError)):
        with pytest.raises(error):
            Group(cluster.client(1), name, member).start(5)
    cluster.run(1)
    assert cluster.execute(1, "HGETALL", "hash.members") == [b"a", b"x"]


def test_wrong_arguments_and_wrong_order_are_rejected(cluster):
    client = cluster.client(1)
    for arguments in (("",), ("g", ""), ("g", None, 1), ("g", "a", "x" * 70_000)):
        with pytest.raises(ValueError, match=r"empty|data"):
            Group(client, *arguments)
    for arguments in ((1,), ("g", 1.5), ("g", "a", {1})):
        with pytest.raises(TypeError):
            Group(client, *arguments)
    group = Group(client, "g", "a")
    with pytest.raises(RuntimeError, match="not been started"):
        group.owns("k")
    with group, pytest.raises(RuntimeError, match="already"):
        group.start()
    assert not group.owns("k")
    with pytest.raises(RuntimeError, match="closed"):
        group.update(1)


def test_stored_form_is_shared_with_other_releases(cluster):
    cluster.execute(1, "HSET", "g.members", "old", '0123456789abcdef 7 {"a":[1]}')
    assert started(cluster.client(1), "new", ["é"]).members == {"new": ["é"], "old": {"a": [1]}}
    assert cluster.execute(1, "HGET", "g.members", "new")[16:] == b' 1 ["\\u00e9"]'


def test_election_of_the_same_name_does_not_keep_a_member_out(cluster):
    with Election(cluster.client(1), "g", lease_s=600):
        member = started(cluster.client(1), "a")
        with Group(cluster.client(1), "g", "a", lease_s=600):
            cluster.run(2)
        cluster.run(1)
        assert member.is_member


def test_replaced_member_waits_without_writing_to_the_log(cluster):
    started(cluster.client(1), "a")
    started(cluster.client(1), "a", lease_s=600)
    cluster.run(2)
    log = cluster.log(1)
    cluster.run(1)
    assert cluster.log(1) == log


def test_user_chooses_the_partitioner(cluster):
    def by_tens(names):
        return RangePartitioner(names, range(10, 10 * len(names), 10))

    started(cluster.client(1), "b")
    a = started(cluster.client(1), "a", partitioner=by_tens, lease_s=timedelta(seconds=2))
    assert list(filter(a.owns, range(20))) == list(range(10))
    with pytest.raises(TypeError, match="partitioner"):
        Group(cluster.client(1), "g", partitioner=by_tens(["a"]))
