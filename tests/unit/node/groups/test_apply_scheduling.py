"""Large committed entries are applied after a turn's frames and WAL writes, with a bounded delay."""

from typing import cast

import msgspec
import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.groups.log.linger import MAX_LINGER_NS
from comity.node.groups.log.replica import MAX_DEFERRED_TURNS, LogReplica
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.turn import Turn
from comity.protocols.raft.core import RaftCore
from comity.replica import Committed, EntryKind
from comity.store.payloads.batches import encode_batch, encode_proposal
from comity.units import MILLISECOND_NS


def record_turns(cluster: Cluster, node: int, seen: list[tuple[bool, bool, bool]]) -> None:
    """Record for each turn of a node whether it had output, applied entries, and left entries unapplied."""
    host = cluster.hosts[node]
    turn = host.turn

    def recording_turn() -> Turn:
        before = host.default.machine.applied
        result = turn()
        effects = bool(result.frames or result.wal_write)
        seen.append((effects, host.default.machine.applied > before, bool(host.default.committed_entries)))
        return result

    host.turn = recording_turn  # type: ignore[method-assign]


@pytest.mark.slow
def test_frames_and_wal_writes_go_out_before_large_entries_are_applied() -> None:
    cluster = Cluster(3, bounds=NodeLimits(apply_later_bytes=1), fast_path=False)
    leader = cluster.elect()
    seen: list[tuple[bool, bool, bool]] = []
    record_turns(cluster, leader, seen)
    for number in range(20):
        assert cluster.call(leader, ("SET", "key", number)) == b"+OK\r\n"
    cluster.run(100)
    assert (True, False, True) in seen, "applying is deferred when a turn has output"
    run = 0
    for effects, applied, left in seen:
        run = run + 1 if effects and left and not applied else 0
        assert run <= MAX_DEFERRED_TURNS
    assert len({host.default.machine.applied for host in cluster.hosts.values()}) == 1


def test_small_entries_are_applied_at_once() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    seen: list[tuple[bool, bool, bool]] = []
    record_turns(cluster, 1 + leader % 3, seen)
    assert cluster.call(leader, ("SET", "key", 1)) == b"+OK\r\n"
    cluster.run(100)
    assert not any(left for _, _, left in seen)


def test_groups_with_an_apply_backlog_share_the_budget_of_a_turn() -> None:
    cluster = Cluster(1)
    cluster.elect()
    host = cluster.hosts[1]
    for name in "abcd":
        assert cluster.call(1, ("KEYSPACE", "CREATE", name), within_ms=3000) == b"+OK\r\n"
    cluster.run(100)
    logs = [cast("LogReplica", host.router.by_name[name.encode()]) for name in "abcd"]
    for log in logs:
        first = log.machine.applied + 1
        batch = [encode_batch(1, host.incarnation, 99, 0, 2, [[b"SET", b"x", b"y" * 4000]])]
        payload = encode_proposal(cluster.wall_ms, batch)
        log.commit([Committed(first + at, 1, EntryKind.COMMAND, payload) for at in range(100)])
    applied = []
    for _ in range(3):
        before = sum(log.machine.applied for log in logs)
        host.context.dirty_groups.update(dict.fromkeys([log.key for log in logs]))
        host.turn()
        applied.append(sum(log.machine.applied for log in logs) - before)
    assert applied[0] > 3 * applied[1] > 0
    assert applied[1] == applied[2]


def test_second_batch_is_pipelined_only_when_it_is_large() -> None:
    for ahead, expected_batches in ((1, 2), (100, 1)):
        cluster = Cluster(3, bounds=NodeLimits(batch_ahead_commands=ahead))
        leader = cluster.elect()
        host = cluster.hosts[leader]
        cluster.cut.update((leader, peer) for peer in (1, 2, 3))
        connections = [cluster.connect(leader) for _ in range(3)]
        for connection in connections:
            cluster.send(leader, connection, ("SET", "key", connection))
        assert len(host.default.writes.inflight_batches) == expected_batches
        cluster.cut.clear()
        cluster.run(400)  # The timeout, and a heartbeat interval in which the loss is confirmed.
        assert all(cluster.received(leader, connection) == b"+OK\r\n" for connection in connections)


def test_queued_command_is_sent_soon_after_the_batch_in_flight_completes() -> None:
    for step in (0, 1):  # First a client of the leader, then a client of a follower.
        cluster = Cluster(3)
        node = 1 + (cluster.elect() - 1 + step) % 3
        cluster.cut |= {(one, other) for one in (1, 2, 3) for other in (1, 2, 3)}
        first, second = cluster.connect(node), cluster.connect(node)
        cluster.send(node, first, ("SET", "key", 1))
        cluster.send(node, second, ("SET", "key", 2))
        writes = cluster.hosts[node].default.writes
        assert (len(writes.inflight_batches), writes.queue.waiting_commands) == (1, 1)
        cluster.cut.clear()
        for _ in range(1000):
            cluster.run(1)
            if (node, first) in cluster.replies:
                break
        assert cluster.received(node, first) == b"+OK\r\n"
        cluster.run(MAX_LINGER_NS // MILLISECOND_NS + 2)
        assert cluster.received(node, second) == b"+OK\r\n"


def test_batch_that_overtook_a_rejected_batch_is_resent_after_it() -> None:
    bounds = NodeLimits(batches_in_flight=3, batch_commands=1, frame_bytes=1000)
    cluster = Cluster(3, bounds=bounds)
    leader = cluster.elect()
    host = cluster.hosts[leader]
    core = cast("RaftCore", host.default.core)
    core.options = msgspec.structs.replace(core.options, max_uncommitted_bytes=3000)
    cluster.cut |= {(leader, node) for node in (1, 2, 3)}
    first, large, small = (cluster.connect(leader) for _ in range(3))
    cluster.send(leader, first, ("SET", "key", "x" * 1500))
    host.client_input.on_data(large, encode(("SET", "key", "x" * 2000)))
    cluster.send(leader, small, ("SET", "key", "x" * 100))
    assert [pending.maybe_logged for pending in host.default.writes.inflight_batches.values()] == [
        True,
        False,
        True,
    ]
    last = core.log.last
    cluster.run(100)
    assert core.log.last == last, "the batch is not reappended ahead of the rejected one"
    cluster.cut.clear()
    cluster.run(300)
    assert [cluster.received(leader, each) for each in (first, large, small)] == [b"+OK\r\n"] * 3
    assert cluster.call(leader, ("STRLEN", "key")) == b":100\r\n"


def test_forwarded_batches_are_resent_only_if_one_was_lost() -> None:
    cluster = Cluster(3, bounds=NodeLimits(batch_ahead_commands=1))
    leader = cluster.elect()
    node = 1 + leader % 3
    host = cluster.hosts[node]
    metrics = host.metrics
    for lost in (False, True):
        before = metrics.forwarded_batches
        first, second = cluster.connect(node), cluster.connect(node)
        cluster.cut |= {(node, leader)} if lost else {(leader, node)}
        cluster.send(node, first, ("APPEND", f"key{lost}", "a"))
        if lost:
            cluster.cut.clear()
            cluster.cut |= {(leader, node)}
        cluster.send(node, second, ("APPEND", f"key{lost}", "b"))
        assert len(host.default.writes.inflight_batches) == 2
        assert metrics.forwarded_batches - before == 2
        assert metrics.resent_batches == 0
        cluster.cut.clear()
        cluster.run(550)  # The timeout, and 100 ms in which the loss is confirmed.
        assert [cluster.received(node, each) for each in (first, second)] == [b":1\r\n", b":2\r\n"]
        assert metrics.resent_batches == (2 if lost else 0)
        assert cluster.call(leader, ("GET", f"key{lost}")) == b"$2\r\nab\r\n"


def test_batch_that_is_resent_to_a_new_leader_is_applied_once() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.run(1000)
    origin, successor = sorted(cluster.hosts.keys() - {leader})
    cluster.cut = {(leader, origin), (successor, leader)}  # Only the successor gets the entry.
    log, client = cluster.hosts[successor].default.core.log, cluster.connect(origin)
    cluster.send(origin, client, ("INCR", "counter"))
    assert b"counter" in bytes(log.entry(log.last).payload)
    cluster.kill(leader)
    cluster.run(3000)
    assert cluster.hosts[origin].context.metrics.forwarded_batches > 1
    assert cluster.received(origin, client) == b":1\r\n"
    assert cluster.call(successor, ("GET", "counter")) == b"$1\r\n1\r\n"
