"""Cursors of the SCAN family survive a client that keeps them as numbers, in every mode."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.formats.versions import FIRST, SUPPORTED, WITH_ENTRY_FORMATS, Formats
from comity.store.compat import cursors

KEYSPACES = {
    **{mode: ("REPLICATION", mode) for mode in ("raft", "chain", "paxos", "quorum", "gossip")},
    "sharded": ("SHARDS", 2),
    "single": ("REPLICAS", 1),
}
MEMBERS = [b"%d" % number for number in range(600)]


def call(cluster, *args, node=1):
    return parse_reply(cluster.call(node, args, within_ms=3000))


def cluster_with_keys(names, formats=SUPPORTED):
    cluster = Cluster(3, formats=formats)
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
        assert int(cursor) < 1 << 46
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


@pytest.mark.slow
def test_iteration_outlasts_the_upgrade_and_idle_groups_switch_to_short_cursors():
    cluster = cluster_with_keys(["sharded", "paxos"], Formats(FIRST, WITH_ENTRY_FORMATS))
    cluster.formats = SUPPORTED
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
    cluster.elect()
    cluster.run(1000)
    scans = [
        (["SCAN"], ["COUNT", 2], sorted(call(cluster, "KEYS", "*"))),
        (["SSCAN", "sharded:0set"], ["COUNT", 200], sorted(MEMBERS)),
        (["SSCAN", "paxos:0set"], ["COUNT", 200], sorted(MEMBERS)),
    ]
    pages = [call(cluster, *before, 0, *after) for before, after, _ in scans]
    assert all(int(cursor) >= 1 << 46 for cursor, _ in pages)
    assert not cluster.call(1, ("COMITY.FINALIZE",), within_ms=3000).startswith(b"-")
    cluster.run(200)
    for (before, after, expected), (cursor, found) in zip(scans, pages, strict=True):
        assert sorted(found + iterate(cluster, before, after, cursor)) == expected


@pytest.mark.parametrize(("fill", "scan"), [("HSET k", "HSCAN"), ("SADD k", "SSCAN"), ("ZADD k", "ZSCAN")])
def test_small_collection_is_returned_in_one_call_from_format_9(fill, scan):
    replica = Replica(Log(format=WITH_ENTRY_FORMATS))
    replica.run([*words(fill), *MEMBERS[:100]])
    assert int(parse_reply(replica.run(words(f"{scan} k 0 COUNT 1"))[0])[0]) >= 1 << 46
    replica.log.format = SUPPORTED.newest
    cursor, found = parse_reply(replica.run(words(f"{scan} k 0 COUNT 1"))[0])
    assert (cursor, sorted(found)) == (b"0", sorted(MEMBERS[:100]))
