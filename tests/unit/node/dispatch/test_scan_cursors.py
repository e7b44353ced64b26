"""Cursors of the SCAN family survive a client that keeps them as numbers, in every mode."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.formats.versions import SUPPORTED
from comity.store.compat import cursors
from comity.store.old_formats import WITH_ENTRY_FORMATS

KEYSPACES = {
    **{mode: ("REPLICATION", mode) for mode in ("raft", "chain", "paxos", "quorum", "gossip")},
    "sharded": ("SHARDS", 2),
    "single": ("REPLICAS", 1),
}
MEMBERS = [b"%d" % number for number in range(600)]


def call(cluster, *args, node=1):
    return parse_reply(cluster.call(node, args, within_ms=3000))


def cluster_with_keys(names):
    cluster = Cluster(3)
    cluster.elect()
    for name in names:
        assert call(cluster, "KEYSPACE", "CREATE", name, *KEYSPACES[name]) == b"OK"
    cluster.run(500)
    for name in names:
        for number in range(12):
            assert call(cluster, "SET", f"{name}:{number}", 1) == b"OK"
        if name != "quorum":
            assert call(cluster, "SADD", f"{name}:0set", *MEMBERS) == len(MEMBERS)
    cluster.run(500)
    return cluster


def iterate(cluster, before, after, cursor=b"0"):
    """Finish an iteration on alternating nodes, passing each cursor as Lua prints it."""
    found = []
    for step in range(100):
        cursor, some = call(cluster, *before, cursor, *after, node=1 + step % 3)
        assert int(cursor) < 10**14
        found += some
        if cursor == b"0":
            assert step > 0
            return sorted(found)
        cursor = b"%.14g" % float(cursor)
    raise AssertionError("the iteration did not end")


@pytest.fixture(scope="module")
def cluster():
    return cluster_with_keys(KEYSPACES)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("pattern", ["*", *(f"{name}:*" for name in KEYSPACES)])
def test_scan_with_short_cursors_returns_each_key_once(cluster, pattern):
    expected = sorted(call(cluster, "KEYS", pattern))
    assert len(expected) >= 12
    assert iterate(cluster, ["SCAN"], ["MATCH", pattern, "COUNT", 3]) == expected
    cursor, found = call(cluster, "SCAN", 0, "MATCH", pattern)
    assert (cursor, sorted(found)) == (b"0", expected)


@pytest.mark.parametrize("name", [name for name in KEYSPACES if name != "quorum"])
def test_sscan_with_short_cursors_returns_each_member_once(cluster, name):
    assert iterate(cluster, ["SSCAN", f"{name}:0set"], ["COUNT", 250]) == sorted(MEMBERS)


def test_keys_of_one_bucket_share_a_page(cluster, monkeypatch):
    monkeypatch.setattr(cursors, "BUCKET_BITS", 62)
    assert iterate(cluster, ["SCAN"], ["COUNT", 1]) == sorted(call(cluster, "KEYS", "*"))
    assert iterate(cluster, ["SSCAN", "raft:0set"], ["COUNT", 1]) == sorted(MEMBERS)


@given(st.integers(0, 2**46 - 2), st.integers(1, 2**46 - 1), st.integers(0, 500), st.integers(1, 99))
def test_cursor_with_an_order_advances_skips_nothing_and_restarts_in_another_order(
    start, step, changes, more
):
    order, others = (
        cursors.scan_order(SUPPORTED.newest, changes),
        (0, cursors.scan_order(SUPPORTED.newest, changes + more)),
    )
    start, end = start << cursors.BUCKET_BITS, min(start + step, 2**46 - 1) << cursors.BUCKET_BITS
    text = cursors.Cursor(start, True, order).encode_next(end)
    assert float(text) == int(text)
    assert start < cursors.parse_cursor(text, True, order).position <= end
    assert [cursors.parse_cursor(text, True, each).position for each in others] == [0, 0]


@pytest.mark.parametrize(("fill", "scan"), [("HSET k", "HSCAN"), ("SADD k", "SSCAN"), ("ZADD k", "ZSCAN")])
def test_small_collection_is_returned_in_one_call_from_format_9(fill, scan):
    replica = Replica(Log(format=WITH_ENTRY_FORMATS))
    replica.run([*words(fill), *MEMBERS[:100]])
    assert int(parse_reply(replica.run(words(f"{scan} k 0 COUNT 1"))[0])[0]) >= 1 << 46
    replica.log.format = SUPPORTED.newest
    cursor, found = parse_reply(replica.run(words(f"{scan} k 0 COUNT 1"))[0])
    assert (cursor, sorted(found)) == (b"0", sorted(MEMBERS[:100]))
