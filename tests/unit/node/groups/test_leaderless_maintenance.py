"""Leaderless keyspaces reclaim expired data, and list the same keys at every node."""

import pytest
from tests.support.leaderless_nodes import MARK, Nodes

from comity.node.control import clock
from comity.node.groups.keyed import key_walks
from comity.node.runtime.messages import core as messages

MODES = ("paxos", "quorum", "gossip")
DAY_MS = 86_400_000


def fill(nodes, numbers, *options, value=MARK):
    for number in numbers:
        assert nodes.ask(1, "SET", f"k:{number}", value, *options) == b"OK"


def names(numbers):
    return sorted(b"k:%d" % number for number in numbers)


# -- reclaiming


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", MODES)
def test_expired_keys_are_reclaimed_unread_after_a_restart_and_other_keys_stay(mode):
    nodes = Nodes(mode)
    fill(nodes, range(10), "PX", 500)
    fill(nodes, [0], value="overwritten")
    fill(nodes, [1], "EX", 1000, value="extended")
    assert nodes.stored() >= 3 * 8
    for node in (1, 2, 3):
        nodes.kill(node)
    for node in (1, 2, 3):
        nodes.start(node)
    nodes.until(lambda: all(map(nodes.replica, nodes.hosts)) and not nodes.stored())
    fill(nodes, range(10, 15), "PX", 500)
    nodes.until(lambda: not nodes.stored())
    assert [nodes.ask(2, "GET", f"k:{n}") for n in range(3)] == [b"overwritten", b"extended", None]
    if mode != "quorum":  # A quorum keyspace keeps tombstones for its grace period.
        cells = nodes.replica(1).machine
        nodes.until(lambda: sum(name[:1] == b"k" for _, name, _ in cells.peek_walk()) == 2)


@pytest.mark.slow
@pytest.mark.ci_cases("quorum")
@pytest.mark.parametrize("mode", MODES)
def test_keys_that_alter_brought_are_reclaimed(mode):
    nodes = Nodes("gossip" if mode == "paxos" else "paxos")
    fill(nodes, range(5), "PX", 4000)
    assert nodes.ask(1, "KEYSPACE", "ALTER", "k", "REPLICATION", mode) == b"OK"
    nodes.until(lambda: all(nodes.replica(node, mode) for node in nodes.hosts))
    assert nodes.stored() == 15
    nodes.until(lambda: not nodes.stored())


@pytest.mark.slow
def test_expired_hash_fields_are_reclaimed_in_paxos():
    nodes = Nodes("paxos")
    nodes.ask(1, "HSET", "k:some", "a", MARK, "b", "kept", "c", MARK)
    nodes.ask(1, "HSET", "k:all", "a", MARK)
    for key, field, after_ms in (("k:some", "a", 100), ("k:some", "c", 4000), ("k:all", "a", 100)):
        assert nodes.ask(1, "HPEXPIRE", key, after_ms, "FIELDS", 1, field) == [1]
    nodes.wait(200)
    assert nodes.ask(2, "KEYS", "k:*") == [b"k:some"]
    nodes.until(lambda: not nodes.stored())
    assert nodes.ask(2, "HGETALL", "k:some") == [b"b", b"kept"]
    assert nodes.ask(2, "HSET", "k:some", "d", "new") == 1


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_a_replica_that_missed_a_newer_write_does_not_delete_it(mode):
    nodes = Nodes(mode)
    fill(nodes, range(6), "PX", 1000)
    nodes.isolate(3)
    for number in range(6):
        args = ("SET", f"k:{number}", MARK) if mode == "quorum" else ("PERSIST", f"k:{number}")
        assert nodes.ask(1, *args) in (b"OK", 1)
    # Node 3 learns the time of its peers, but none of their writes.
    for _ in range(8):
        nodes.wait(1000)
        for peer in (1, 2):
            nodes.replica(3).reclaimer.on_clock(peer, messages.ClockReply(nodes.wall_ms))
    nodes.cut = set()
    nodes.wait(5000)
    assert [nodes.ask(3, "GET", f"k:{number}") for number in range(6)] == [MARK.encode()] * 6


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("conflicts=siblings",)])
def test_reclaiming_in_quorum_does_not_bring_back_an_older_value(options):
    nodes = Nodes("quorum", *(word for option in options for word in ("OPTION", *option.split("="))))
    fill(nodes, [0], value="old")
    nodes.kill(3)
    fill(nodes, [0], "PX", 100)
    nodes.until(lambda: not nodes.stored())
    nodes.start(3)
    nodes.kill(1)
    nodes.wait(2000)
    assert nodes.ask(3, "KEYS", "k:*") == []
    assert nodes.ask(3, "GET", "k:0") is None


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_one_clock_that_is_a_day_ahead_reclaims_nothing(mode, monkeypatch):
    monkeypatch.setattr(
        clock, "majority_clock_offset", lambda own, *_: own.base_ms
    )  # The clock stays uncorrected.
    nodes = Nodes(mode)
    fill(nodes, range(6), "EX", 3600)
    nodes.ahead_ms[3], nodes.kinds = DAY_MS, set()
    nodes.wait(5000)
    assert messages.KIND_CLOCK_REPLY in nodes.kinds
    assert nodes.stored() == 18


def test_keys_that_do_not_fit_in_the_index_are_reclaimed():
    nodes = Nodes("quorum", count=1)
    nodes.replica(1).reclaimer.index.limit_bytes = 1000
    fill(nodes, range(100, 110), "EX", 3600, value="later")
    fill(nodes, range(30), "PX", 100)
    assert nodes.replica(1).reclaimer.index.size_bytes < 1300
    nodes.until(lambda: not nodes.stored())
    assert nodes.ask(1, "DBSIZE") == 10


@pytest.mark.parametrize("mode", MODES)
def test_a_keyspace_without_ttls_has_no_timer_and_inspects_no_write(mode):
    nodes = Nodes(mode, count=1)
    fill(nodes, range(3))
    assert nodes.replica(1).reclaimer.deadline_ns > nodes.now_ns + DAY_MS * 1_000_000
    assert not nodes.replica(1).reclaimer.indexes_writes


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["paxos", "quorum"])
def test_keys_are_reclaimed_after_their_coordinator_has_died(mode):
    nodes = Nodes(mode)
    fill(nodes, range(3), "PX", 500)
    nodes.kill(1)
    assert nodes.stored() == 6
    nodes.until(lambda: not nodes.stored())


def test_keys_are_reclaimed_where_the_coordinator_holds_no_copy():
    nodes = Nodes("quorum", "OPTION", "n", 1)
    fill(nodes, range(9), "PX", 500)
    assert nodes.stored() == 9
    nodes.until(lambda: not nodes.stored())


# -- listing


@pytest.mark.slow
@pytest.mark.ci_cases("gossip")
@pytest.mark.parametrize("mode", MODES)
def test_a_node_that_was_down_lists_the_current_keys(mode, monkeypatch):
    monkeypatch.setattr(key_walks, "PAGE_RECORDS", 8)
    nodes = Nodes(mode)
    fill(nodes, range(100, 110))
    nodes.kill(3)
    fill(nodes, range(30))
    for number in range(100, 110):
        assert nodes.ask(1, "DEL", f"k:{number}") == 1
    nodes.start(3)
    nodes.wait(400)
    assert sorted(nodes.ask(3, "KEYS", "k:*")) == names(range(30))
    assert nodes.scan(3) == names(range(30))
    assert nodes.ask(3, "DBSIZE") == 30
    assert {nodes.ask(3, "RANDOMKEY") for _ in range(10)} <= set(names(range(30)))


def test_a_quorum_keyspace_with_fewer_copies_than_nodes_lists_all_keys():
    nodes = Nodes("quorum", "OPTION", "n", 1)
    fill(nodes, range(20))
    assert [nodes.scan(node) for node in (1, 2, 3)] == [names(range(20))] * 3


@pytest.mark.slow
@pytest.mark.ci_cases("quorum")
@pytest.mark.parametrize("mode", MODES)
def test_a_node_that_has_just_joined_lists_all_keys(mode):
    nodes = Nodes(mode)
    assert nodes.ask(1, "KEYSPACE", "ALTER", "k", "REPLICAS", 2) == b"OK"
    nodes.until(lambda: not all(map(nodes.replica, nodes.hosts)))
    fill(nodes, range(20))
    assert nodes.ask(1, "KEYSPACE", "ALTER", "k", "REPLICAS", 3) == b"OK"
    for _ in range(10):
        assert [sorted(nodes.ask(node, "KEYS", "k:*")) for node in (1, 2, 3)] == [names(range(20))] * 3
        nodes.wait(100)
    assert all(map(nodes.replica, nodes.hosts))


@pytest.mark.slow
def test_without_a_quorum_a_listing_fails_unless_it_is_eventual():
    nodes = Nodes("paxos")
    fill(nodes, range(3))
    nodes.isolate(3)
    assert str(nodes.ask(3, "KEYS", "k:*")).startswith("CLUSTERDOWN")
    assert sorted(nodes.ask(3, "KEYS", "k:*", level="eventual")) == names(range(3))


@pytest.mark.parametrize("mode", ["paxos", "gossip"])
def test_scan_filters_by_type(mode):
    nodes = Nodes(mode, count=1)
    fill(nodes, [0])
    nodes.ask(1, "HSET", "k:1", "field", "value")
    assert [nodes.scan(1, "TYPE", name) for name in ("string", "hash", "set")] == [[b"k:0"], [b"k:1"], []]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("mode", MODES)
def test_flushall_at_a_node_that_was_down_empties_the_keyspace(mode):
    nodes = Nodes(mode)
    nodes.kill(3)
    fill(nodes, range(3))
    nodes.until(lambda: nodes.ask(1, "SET", "plain", "x") == b"OK")
    nodes.start(3)
    nodes.wait(400)
    assert nodes.ask(3, "FLUSHALL") == b"OK"
    assert nodes.ask(3, "KEYS", "*") == []


@pytest.mark.slow
@pytest.mark.ci_cases("gossip")
@pytest.mark.parametrize("mode", MODES)
def test_a_sharded_keyspace_lists_and_reclaims_at_a_node_that_was_down(mode):
    nodes = Nodes(mode, "SHARDS", 2)
    fill(nodes, range(100, 106), "PX", 100)
    nodes.kill(3)
    fill(nodes, range(20), value="kept")
    nodes.start(3)
    nodes.wait(400)
    assert nodes.scan(3) == sorted(nodes.ask(3, "KEYS", "k:*")) == names(range(20))
    assert nodes.ask(3, "DBSIZE") == 20
    assert nodes.stored()
    nodes.until(lambda: not nodes.stored())
