"""Backups are consistent and keep pace when they, or the members, are far away. All times are virtual."""

import random
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.backup_cluster import image_contents
from tests.support.distant_backup import DistantBackup, SpreadCluster
from tests.support.replies import parse_replies

from comity.backup.format import WHOLE, Chunk
from comity.backup.replay import read_restore_point
from comity.node.groups.backup_barrier import WriteBarrier
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.backup import MAX_HOLD_MS, BarrierPlan, ContinueSnapshot, JoinBarrier
from comity.ops.export.node_process import RelayedNodes
from comity.ops.export.snapshot import take_snapshot

KEYS = ((1, b"n1:a"), (2, b"n2:a"), (3, b"n3:a")) * 3 + ((1, b"shared:a"),)
"""The node and the key of each write of `Clients`, in turn. A write to `nN` needs no other node."""
CHUNK_BYTES = 4096


class Clients:
    """One client writes a counter to `KEYS`, so only it knows their order. Another runs transactions."""

    def __init__(self, cluster: SpreadCluster) -> None:
        self.cluster = cluster
        self.acknowledged_ms: list[int] = []
        self._ports = {node: cluster.connect(node) for node in cluster.hosts}
        self._banker, self._owed, self._is_waiting = cluster.connect(1), 0, False

    def __call__(self) -> None:
        cluster, number = self.cluster, len(self.acknowledged_ms)
        node, key = KEYS[number % len(KEYS)]
        if not self._is_waiting and cluster.wall_ms % 20 == 0:
            self._is_waiting = True
            cluster.send(node, self._ports[node], ("SET", b"%b%d" % (key, number), number))
        if reply := cluster.received(node, self._ports[node]):
            assert reply == b"+OK\r\n"
            self.acknowledged_ms.append(cluster.wall_ms)
            self._is_waiting = False
        if cluster.wall_ms % 100 == 0:
            self._owed -= len(parse_replies(cluster.received(1, self._banker)))
            if not self._owed:
                self._owed = 4
                cluster.send(1, self._banker, ("MULTI",), ("INCR", "n3:$"), ("DECR", "shared:$"), ("EXEC",))


def start(*commands: tuple[Any, ...], **options: Any) -> DistantBackup:
    """Start a backup after the commands, so that it needs snapshots."""
    cluster = SpreadCluster(bounds=NodeLimits(snapshot_chunk_bytes=CHUNK_BYTES), **options)
    cluster.elect()
    for command in commands:
        assert cluster.call(1, command, within_ms=6000) == b"+OK\r\n"
    return DistantBackup(cluster)


def with_a_leader_on_each_node() -> DistantBackup:
    lone = [("KEYSPACE", "CREATE", f"n{node}", "REPLICAS", 1, "NODES", node) for node in (1, 2, 3)]
    backup = start(*lone, ("KEYSPACE", "CREATE", "shared", "PARTITION", "hash", "SHARDS", 3))
    backup.moment()
    return backup


def capture_under_writes(backup: DistantBackup, attempts: int) -> int:
    """Return how many attempts give a complete recovery point, and assert that each is a true state."""
    backup.cluster.clients.append(clients := Clients(backup.cluster))
    complete = sum(backup.once() for _ in range(attempts))
    for name in [name for name in backup.archive.list_packs() if name.kind == WHOLE]:
        found, point = image_contents(backup.image(name)), read_restore_point(backup.archive, name)
        assert int(found.pop(b"n3:$", 0)) == -int(found.pop(b"shared:$", 0)), "inconsistent transaction"
        assert sorted(map(int, found.values())) == list(range(len(found))), "inconsistent order"
        least, most = (
            sum(at < end for at in clients.acknowledged_ms) for end in (point.since_ms, point.cut_ms)
        )
        assert least <= len(found) <= most + 1, "inconsistent time"
    assert len(clients.acknowledged_ms) > len(KEYS)
    return complete


@pytest.mark.slow
@pytest.mark.ci_cases("four regions", "one far member")
@pytest.mark.parametrize(
    ("between_members", "to_backup", "pause_ms"),
    [
        pytest.param(lambda *_: 1, lambda _: 100, 2, id="one site"),
        pytest.param(lambda *_: 10, lambda _: 100, 12, id="one region"),
        pytest.param(lambda *_: 100, lambda _: 100, 102, id="four regions"),
        pytest.param(
            lambda *ends: 100 * (3 in ends), lambda node: 100 * (node == 3), 102, id="one far member"
        ),
    ],
)
def test_writes_pause_for_one_message_between_leaders(
    between_members: Callable[[int, int], int], to_backup: Callable[[int], int], pause_ms: int
) -> None:
    backup = with_a_leader_on_each_node()
    backup.cluster.delay_ms, backup.delay_ms = between_members, to_backup
    assert capture_under_writes(backup, 4) == 4
    assert backup.cluster.longest_pause_ms <= pause_ms


def capture_with_jitter(seed: int) -> int:
    backup, draw = with_a_leader_on_each_node(), random.Random(seed)
    delays = {(one, other): draw.choice((1, 60, 110)) for one in (1, 2, 3) for other in (1, 2, 3)}
    backup.cluster.delay_ms = lambda *ends: delays[ends] + draw.randrange(20)
    backup.delay_ms = lambda _: draw.choice((5, 100, 300))
    return capture_under_writes(backup, 6)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_recovery_points_are_consistent_with_uneven_delays(seed: int) -> None:
    assert capture_with_jitter(seed) >= 3


@pytest.mark.slow
def test_check_catches_leaders_that_do_not_wait_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    advance = WriteBarrier._advance
    monkeypatch.setattr(
        WriteBarrier,
        "_advance",
        lambda self, round_, _: advance(self, round_, {1, 2, 3} - {self.context.node}),
    )
    monkeypatch.setattr(WriteBarrier, "on_notice", lambda *_: None)
    with pytest.raises(AssertionError, match="inconsistent"):
        list(map(capture_with_jitter, range(5)))


@pytest.mark.slow
def test_pause_that_expires_gives_no_recovery_point_and_the_next_one_is_longer() -> None:
    backup = with_a_leader_on_each_node()
    cluster = backup.cluster
    cluster.delay_ms, port = lambda *_: 200, cluster.connect(2)
    cluster.clients.append(lambda: cluster.wall_ms % 20 or cluster.send(2, port, ("INCR", "n2:a")))
    assert [backup.once(), backup.once()] == [False, True]


def test_barriers_that_never_complete_do_not_starve_writes() -> None:
    backup = start(count=1)
    cluster, paused = backup.cluster, 0
    barrier = cluster.hosts[1].backup.barrier
    for number in range(200):
        cluster.turn(1)
        barrier.join(JoinBarrier(BarrierPlan(number, (1, 2), (1, 2), MAX_HOLD_MS), 0), lambda _: None)
        cluster.run(100)
        paused += barrier.context.groups_at_barrier is not None
    assert 0 < paused < 80


@pytest.mark.slow
@pytest.mark.parametrize("cut", [{(2, 3), (3, 2)}, {(2, 3), (3, 2), (1, 3), (3, 1)}])
def test_members_that_do_not_reach_each_other_are_backed_up(cut: set[tuple[int, int]]) -> None:
    backup = with_a_leader_on_each_node()
    backup.cluster.cut = cut
    backup.cluster.run(3000)
    assert backup.seconds_to_next_point() < 2


@pytest.mark.slow
def test_timeouts_follow_nodes_that_answer_slowly() -> None:
    backup = with_a_leader_on_each_node()
    backup.delay_ms = lambda _: 600
    assert backup.seconds_to_next_point() < 8


def large_values(count: int) -> tuple[Any, ...]:
    return ("MSET", *(word for key in range(count) for word in (key, bytes(1000))))


@pytest.mark.slow
@pytest.mark.parametrize(("link", "rate"), [(400e3, 1e9), (1e9, 400e3)])
def test_first_copy_runs_at_the_bandwidth_or_the_rate(link: float, rate: float) -> None:
    backup = start(large_values(4000), count=1)  # One chunk per round trip would take over 200 s.
    backup.bytes_per_s, backup.taker.transfer.rate = link, rate
    assert 9 < backup.seconds_to_next_point() < 16
    assert len(image_contents(backup.image(backup.moment()))) == 4000


def test_snapshot_resumes_after_lost_replies() -> None:
    backup = start(large_values(600), count=1)
    losses = iter([number % 9 == 8 for number in range(20)])
    backup.is_lost = lambda request: isinstance(request, ContinueSnapshot) and next(losses, False)
    assert len(image_contents(backup.image(backup.moment()))) == 600
    packs = map(backup.archive.read_pack, backup.archive.list_packs())
    assert {piece.serial for pack in packs for piece in pack.pieces if isinstance(piece, Chunk)} == {1}


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "paxos"])
def test_many_groups_share_round_trips(mode: str) -> None:
    created = [("KEYSPACE", "CREATE", f"k{n}", "REPLICATION", mode, "REPLICAS", 1) for n in range(32)]
    backup = start(*created, *[("SET", f"k{n}:a", n) for n in range(32)], count=1)
    assert backup.seconds_to_next_point() < 5
    assert len(image_contents(backup.image(backup.moment()))) == 32


@pytest.mark.slow
def test_leaderless_keyspace_of_distant_members_is_copied() -> None:
    backup = start(("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos"), ("SET", "k:a", 1))
    backup.cluster.delay_ms = lambda *_: 100
    assert image_contents(backup.image(backup.moment())) == {b"k:a": b"1"}


@pytest.mark.slow
def test_log_is_fetched_faster_than_one_small_reply_per_round_trip() -> None:
    backup = start(count=1)
    backup.moment()
    for _ in range(60):
        backup.do("SET", "a", bytes(500_000))
    assert backup.seconds_to_next_point() < 4


@pytest.mark.slow
def test_distant_backup_pauses_the_nodes_itself_if_they_cannot_reach_each_other(monkeypatch) -> None:
    monkeypatch.setattr("comity.backup.barrier._connected", lambda _: {})
    backup = start(("KEYSPACE", "CREATE", "k"), ("SET", "k:a", 1), large_values(20))
    assert len(image_contents(backup.image(backup.moment()))) == 21
    assert backup.cluster.longest_pause_ms <= 51


@pytest.mark.slow
def test_node_exports_through_distant_members(tmp_path: Path) -> None:
    backup = with_a_leader_on_each_node()
    backup.do("SET", "n3:large", bytes(200_000))
    cluster, inbox = backup.cluster, SimpleQueue[Any]()
    cluster.delay_ms = lambda *_: 100
    cluster.clients.append(Clients(cluster))
    exports, pipes, process = cluster.hosts[1].exports, [], SimpleNamespace(send=inbox.put)
    exports.launcher = SimpleNamespace(launch=lambda pipe: pipes.append(pipe) or process)
    exports.start("SAVE", print)
    inbox.get()

    def send(message: Any) -> None:
        cluster.turn(1)
        pipes[0](message)
        cluster.turn(1)

    class VirtualTimeNodes(RelayedNodes):
        now_s, wall_ms = backup.now_s, backup.wall_ms

        def _receive(self, within_s: float) -> None:
            cluster.run(bool(within_s) and inbox.empty())
            super()._receive(0.0)

    began_s = backup.now_s()
    with take_snapshot(VirtualTimeNodes(send, inbox), ["1"], tmp_path, lambda: None) as taken:
        assert b"n3:large" in image_contents(taken.image)
    assert backup.now_s() - began_s < 8
