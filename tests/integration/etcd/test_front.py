"""What a comparison with etcd cannot show: pages, the keyspace, restores, members and leases that end."""

import random
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from tests.support.etcd_calls import Failure, request_for
from tests.support.etcd_front import front_on
from tests.support.waiting import until

from comity.etcd import front as front_module
from comity.etcd import kv, link, ranges
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.server.errors import StartError

pytestmark = pytest.mark.no_processes

ALL = {"key": b"\0", "range_end": b"\0"}


def fill(client, values, **more):
    """Put values by name, 100 in each revision."""
    puts = [{"request_put": {"key": name, "value": value, **more}} for name, value in values.items()]
    for at in range(0, len(puts), 100):
        assert client.call("Txn", success=puts[at : at + 100]).succeeded


def pairs(rows):
    return [(each.key, each.value) for each in rows]


def revision_after(client):
    """Return the revision of a write, once the front accepts one."""
    return until("a write", lambda: getattr(client.call("Put", key=b"k"), "header", None)).revision


def test_ranges_of_several_pages_are_joined_sorted_and_counted(site):
    client, rng = site.client(), random.Random(1)
    values = {b"%05d" % at: rng.randbytes(8) for at in range(2500)}
    fill(client, values)
    by_value = sorted(values.items(), key=lambda each: each[1], reverse=True)
    for request, rows, has_more in (
        ({}, [*values.items()], False),
        ({"limit": 1500}, [*values.items()][:1500], True),
        ({"limit": 3, "sort_order": 2}, [*values.items()][:-4:-1], True),
        ({"sort_target": 4, "sort_order": 2}, by_value, False),
        ({"sort_target": 4, "sort_order": 2, "limit": 2500}, by_value, False),
        (
            {"sort_target": 4, "sort_order": 2, "limit": 1200, "keys_only": True},
            [(name, b"") for name, _ in by_value[:1200]],
            True,
        ),
        ({"min_mod_revision": 4}, [*values.items()][200:], False),
        ({"count_only": True, "limit": 1}, [], False),
    ):
        found = client.call("Range", **ALL, **request)
        assert (pairs(found.kvs), found.count, found.more) == (rows, 2500, has_more), request
    steps = [
        {"request_range": ALL},
        {"request_delete_range": ALL | {"prev_kv": True}},
        {"request_range": ALL},
    ]
    before, deleted, after = client.call("Txn", success=steps).responses
    assert (
        pairs(before.response_range.kvs) == pairs(deleted.response_delete_range.prev_kvs) == [*values.items()]
    )
    assert (deleted.response_delete_range.deleted, after.response_range.count) == (2500, 0)


def test_listings_take_turns_and_each_is_whole(site, monkeypatch):
    monkeypatch.setattr(kv, "MAX_LISTINGS", 1)
    client, nested = site.client(), [{"request_txn": {"success": [{"request_range": ALL}]}}]
    fill(client, {b"%05d" % at: b"" for at in range(1100)})

    def count(at):
        if at % 2:
            return len(client.call("Range", **ALL).kvs)
        (outer,) = client.call("Txn", success=nested).responses
        return len(outer.response_txn.responses[0].response_range.kvs)

    with ThreadPoolExecutor(6) as threads:
        assert list(threads.map(count, range(6))) == [1100] * 6


def test_range_starts_again_if_a_compaction_comes_between_its_pages(site, monkeypatch):
    client, next_page, calls = site.client(), ranges.Listing._next_page, []
    fill(client, {b"%05d" % at: b"" for at in range(1500)})

    def compact_first(*arguments):
        if not calls:
            site.run("REV.PUT etcd:map 00000 new")
            calls.append(site.run(f"REV.COMPACT etcd:map {site.run('REV.PUT etcd:map 01499 new')[0]}"))
        return next_page(*arguments)

    monkeypatch.setattr(ranges.Listing, "_next_page", compact_first)
    found = client.call("Range", **ALL)
    assert (found.count, found.kvs[0].value, found.kvs[-1].value) == (1500, b"new", b"new")


def test_response_over_the_limit_is_refused_and_a_write_says_that_it_ran(site, monkeypatch):
    client = site.client()
    fill(client, {b"%05d" % at: b"v" * 1000 for at in range(200)})
    monkeypatch.setattr(ranges, "MAX_RESPONSE_BYTES", 100_000)
    assert client.call("Range", **ALL).code == 8
    assert len(client.call("Range", **ALL, limit=50).kvs) == 50
    assert "the write was executed" in client.call("DeleteRange", **ALL, prev_kv=True).message


@pytest.mark.parametrize(
    ("method", "fields"),
    [("Range", ALL), ("LeaseTimeToLive", {"ID": 7, "keys": True})],
    ids=["range", "lease"],
)
def test_responses_under_way_share_a_limit_and_return_their_share(site, monkeypatch, method, fields):
    client = site.client()
    client.call("LeaseGrant", ID=7, TTL=600)
    fill(client, {b"%0900d" % at: b"" for at in range(200)}, lease=7)
    monkeypatch.setattr(ranges, "MAX_HELD_BYTES", 150_000)
    assert client.call(method, **fields) == Failure(8, "etcdserver: too many requests")
    monkeypatch.setattr(ranges, "MAX_HELD_BYTES", 250_000)
    assert not any(isinstance(client.call(method, **fields), Failure) for _ in range(2))


def test_second_large_deletion_waits_for_the_sweep_of_the_first(site):
    client = site.client()
    fill(client, {b"%c%04d" % (prefix, at): b"" for prefix in b"ab" for at in range(1100)})
    spans = ({"key": b"a", "range_end": b"b"}, {"key": b"b", "range_end": b"c"})
    assert [client.call("DeleteRange", **span).deleted for span in spans] == [1100, 1100]
    until("the sweep has ended", lambda: not site.run("REV.INFO etcd:map")[3])


def test_lease_of_another_client_ends_by_the_ticks_of_a_front(site):
    client = site.client()
    site.run("REV.GRANT etcd:map 1 ID 7")
    site.run("REV.PUT etcd:map k v LEASE 7")
    until("the key is gone", lambda: not client.call("Range", key=b"k").count)
    assert client.call("LeaseGrant", TTL=-5).TTL == 2


def test_renewals_of_one_stream_are_answered_in_order(site):
    client = site.client()
    client.call("LeaseGrant", ID=3, TTL=600)
    asked = [at % 5 for at in range(600)]
    answered = client.start("LeaseKeepAlive", [request_for("LeaseKeepAlive", {"ID": each}) for each in asked])
    assert [(each.ID, each.TTL) for each in answered] == [(each, 600 * (each == 3)) for each in asked]


def test_fronts_that_start_together_agree_and_list_each_other(site):
    fronts = [site.front(waits=False, name=name) for name in "abc"]
    for each in fronts:
        each.ready.result(60)
    clients = [site.client(each) for each in fronts]
    with front_on(site.store.url, advertise="https://etcd.example:1"):
        assert len(clients[0].call("MemberList").members) == 4
    listed = {(each.name, *each.clientURLs, each.ID) for each in clients[1].call("MemberList").members}
    statuses = [each.call("Status") for each in clients]
    assert listed == {
        (name, f"http://{front.address}", status.header.member_id)
        for name, front, status in zip("abc", fronts, statuses, strict=True)
    }
    assert len({(each.header.cluster_id, each.leader) for each in statuses}) == 1
    assert {each.header.revision for each in statuses} == {1}


def test_concurrent_writes_each_get_a_revision_of_their_own(site):
    client = site.client()
    with ThreadPoolExecutor(16) as threads:
        found = threads.map(lambda _: client.call("Put", key=b"k").header.revision, range(200))
    assert sorted(found) == list(range(2, 202))


def test_flushall_spares_the_map(site):
    client = site.client()
    client.call("Put", key=b"k")
    site.run("FLUSHALL")
    assert client.call("Range", key=b"k").count == 1


@pytest.mark.parametrize("loss", ["DEL etcd:map", "KEYSPACE DROP etcd DELETE"])
def test_revision_does_not_go_back_when_the_map_is_lost(site, loss):
    client = site.client()
    seen = max(revision_after(client) for _ in range(5))
    site.run("REV.COPYING")
    site.run(loss)
    assert until("a read", lambda: getattr(client.call("Range", key=b"k"), "header", None)).revision > seen
    assert revision_after(client) > seen


@pytest.mark.parametrize("drops_keyspace", [False, True])
def test_new_front_does_not_repeat_the_revisions_of_a_lost_map(site, drops_keyspace):
    with front_on(site.store.url) as first:
        seen = revision_after(site.client(first))
    if drops_keyspace:
        site.run("KEYSPACE DROP etcd DELETE")
    else:
        site.run("REV.COPYING")
        site.run("DEL etcd:map")
    assert "compacted" in getattr(site.client().call("Range", key=b"k", revision=seen + 1), "message", "")


def test_new_front_makes_the_revision_jump_when_a_restore_has_dropped_the_clusters_id(site):
    with front_on(site.store.url) as first:
        before = site.client(first).call("Put", key=b"k").header
    site.redis.config_set(CLUSTER_ID_SETTING, "")
    client = site.client()
    found = client.call("Range", key=b"k")
    assert (found.count, 10**12 < found.header.revision < 10**14) == (1, True)
    assert found.header.cluster_id != before.cluster_id
    assert "compacted" in client.call("Range", key=b"k", revision=before.revision).message


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        (["KEYSPACE CREATE etcd REPLICATION quorum"], "is quorum"),
        (["KEYSPACE CREATE etcd REPLICATION raft CONSISTENCY session"], "is raft and session"),
        (["KEYSPACE CREATE etcd REPLICATION raft SPAREDFROM none"], "FLUSHALL"),
        (
            [
                "KEYSPACE CREATE etcd REPLICATION raft SPAREDFROM all",
                "CONFIG SET etcd:maxmemory-policy allkeys-lru",
            ],
            "evicts",
        ),
        (["SET etcd:map other"], "holds other keys"),
    ],
)
def test_front_refuses_an_unfit_keyspace(site, setup, reason):
    for command in setup:
        site.run(command)
    with pytest.raises(StartError, match=reason):
        site.front()


def test_running_front_refuses_calls_while_its_keyspace_is_unfit(site, monkeypatch):
    monkeypatch.setattr(front_module, "WATCH_INTERVAL_S", 0.05)
    client = site.client()
    site.run("CONFIG SET etcd:maxmemory-policy allkeys-lru")
    until("a refusal", lambda: "evicts keys" in getattr(client.call("Put", key=b"k"), "message", ""))
    site.run("CONFIG SET etcd:maxmemory-policy noeviction")
    assert revision_after(client) < 10**6


def test_front_waits_for_the_promotion_of_a_standby(site, monkeypatch):
    monkeypatch.setattr(link, "NO_LEADER_AFTER_S", 0.0)
    site.run(f"COMITY.WRITES CLAIM {'a' * 32} primary")
    front = site.front(waits=False)
    client = site.client(front)
    until("the front waits", lambda: any("standby" in fields.get("reason", "") for _, fields in front.events))
    for metadata in ((), [("hasleader", "true")]):
        assert client.call("Put", key=b"k", metadata=metadata) == Failure(14, "etcdserver: no leader")
    assert len(client.call("MemberList").members) == 1
    site.run("COMITY.WRITES PROMOTE")
    front.ready.result(60)
    assert revision_after(client) > 10**15  # The primary may have had a map that was not copied yet.
    assert "compacted" in client.call("Range", key=b"k", revision=2).message


def test_watch_that_requires_a_leader_may_resume_when_no_node_is_reachable(site):
    client, request = site.client(), request_for("Watch", {"create_request": {"key": b"k"}})
    responses = client.start("Watch", [request], [("hasleader", "true")])
    assert next(responses).created
    site.store.close()
    with pytest.raises(grpc.RpcError, match="reaches no node"):
        next(responses)
