"""A recovery point is the cluster's state at one instant, whatever faults occur while it is captured."""

import random
from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import msgspec
import pytest
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.backup_setup import start_backup
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

from comity.backup import barrier, capture
from comity.backup.archive import expired_packs, restorable_spans
from comity.backup.errors import BackupError, DamageError
from comity.backup.format import PARTIAL, WHOLE
from comity.backup.image import Image
from comity.backup.replay import read_restore_point
from comity.formats.versions import FLOOR
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.backup import (
    Fetch,
    Greeting,
    JoinBarrier,
    PauseWrites,
    ReadSnapshot,
    ResumeWrites,
    encode,
)
from comity.node.runtime.turn import Turn
from comity.replica import TransferLeadership

MODES = ("raft", "chain", "primary-backup", "paxos", "quorum", "gossip")


@pytest.mark.slow
@pytest.mark.parametrize("kind", MODES)
def test_recovery_point_has_earlier_acknowledged_writes_after_a_node_crash(kind: str) -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", kind)
    backup.do("SET", "k:a", 1)
    backup.do("SET", "k:b", 1)
    first = backup.moment()
    backup.cluster.kill(3)
    backup.cluster.run(3000)
    backup.do("DEL", "k:a")
    backup.do("SET", "k:b", 2)
    backup.cluster.run(1000)
    second = backup.moment()
    assert image_contents(backup.image(first)) == {b"k:a": b"1", b"k:b": b"1"}
    assert image_contents(backup.image(second)) == {b"k:b": b"2"}


@pytest.mark.slow
def test_recovery_point_includes_byzantine_and_static_keyspaces() -> None:
    cluster = ByzantineCluster(open_=True, keyspaces=("default", "fixed"))
    cluster.run(3000)
    cluster.call(1, ("SET", "vault:before", 1), within_ms=3000)
    backup = BackupHarness(cluster)
    backup.moment()
    backup.do("SET", "vault:after", 2)
    backup.do("SET", "fixed:a", 3)
    assert image_contents(backup.image(backup.moment())) == {
        b"vault:before": b"1",
        b"vault:after": b"2",
        b"fixed:a": b"3",
    }


def test_backup_reads_from_a_follower_and_needs_no_snapshot_when_it_crashes() -> None:
    backup = start_backup()
    leader = backup.cluster.elect()
    backup.moment()
    backup.do("SET", "a", 1)
    backup.asked.clear()
    backup.moment()
    (source,) = {node for node, request in backup.asked if isinstance(request, Fetch)}
    assert source != leader
    backup.do("SET", "a", 2)
    backup.cluster.kill(source)
    assert image_contents(backup.image(backup.moment())) == {b"a": b"2"}
    assert not any(isinstance(request, ReadSnapshot) for _, request in backup.asked)


@pytest.mark.slow
def test_backup_falls_back_to_a_snapshot_when_the_log_buffer_overflows(monkeypatch):
    monkeypatch.setattr("comity.node.commands.backup.fetch.oldest_index", lambda group: group.machine.applied)
    backup = start_backup(bounds=NodeLimits(backup_bytes=4000, snapshot_chunk_bytes=300))
    backup.moment()
    for number in range(30):
        backup.do("SET", number, b"x" * 500)
    (buffer,) = backup.cluster.hosts[1].context.backup_buffers.readers
    assert all(tail.size <= 4000 for tail in buffer.tails.values())
    assert len(image_contents(backup.image(backup.moment()))) == 30


def test_unavailable_keyspace_yields_a_partial_recovery_point_and_is_reported() -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "lone", "REPLICAS", 1, "NODES", 3)
    backup.do("SET", "lone:a", 1)
    backup.moment()
    backup.cluster.kill(3)
    backup.cluster.run(4000)
    backup.do("SET", "b", 2)
    assert not backup.once()
    assert "keyspace lone" in backup.taker.last_error
    name = max(backup.archive.list_packs())
    assert name.kind == PARTIAL
    assert image_contents(backup.image(name)) == {b"lone:a": b"1", b"b": b"2"}


def test_write_barrier_expires_after_50_ms_and_cannot_be_extended() -> None:
    backup = start_backup()
    backup.taker.poll_nodes()
    cluster, leader = backup.cluster, backup.cluster.elect()
    assert backup.request({str(leader): PauseWrites()}, bool) == {str(leader): True}
    client = cluster.connect(leader)
    cluster.send(leader, client, ("SET", "a", 1))
    cluster.run(49)
    assert backup.request({str(leader): PauseWrites()}, bool) == {str(leader): False}
    assert not cluster.received(leader, client)
    cluster.run(2)
    assert cluster.received(leader, client) == b"+OK\r\n"
    assert b"does not own the running backup" in cluster.call(
        leader, ("COMITY.BACKUP", encode(PauseWrites()))
    )


def test_backup_command_is_denied_without_the_dangerous_acl_category() -> None:
    backup = start_backup(count=1)
    backup.do("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all", "-@dangerous")
    assert b"-NOPERM" in backup.cluster.call(
        1, ("AUTH", "app", "any"), ("COMITY.BACKUP", encode(PauseWrites()))
    )


@pytest.mark.slow
def test_writes_after_the_barrier_is_partly_released_stay_out_of_the_recovery_point(monkeypatch) -> None:
    monkeypatch.setattr("comity.backup.barrier._connected", lambda _: {})  # The backup pauses each node.
    backup = start_backup()
    cluster = backup.cluster
    for node in cluster.hosts:
        backup.do("KEYSPACE", "CREATE", f"n{node}", "REPLICAS", 1, "NODES", node)
    backup.moment()
    backup.asked.clear()

    def between() -> None:
        released = [node for node, request in backup.asked if isinstance(request, ResumeWrites)]
        for node in dict.fromkeys([*released, *cluster.hosts]) if len(released) == 1 else ():
            cluster.call(node, ("SET", f"n{node}:a", 1), within_ms=5)

    backup.between = between
    assert image_contents(backup.image(backup.moment())) == {}
    assert len(image_contents(backup.image(backup.moment()))) == 3


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES[:3])
def test_write_that_replaces_a_lost_entry_after_the_barrier_stays_out_of_the_recovery_point(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = start_backup()
    cluster, fetch = backup.cluster, backup.taker._fetch_log_entries
    leader, other = sorted({1, 2, 3} - {cluster.elect()})
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 2, "NODES", f"{leader},{other}")
    backup.do("SET", "k:a", "old")
    backup.moment()
    if not cluster.hosts[leader].router.tables[0].route_key(b"k:a").is_leader:
        leader, other = other, leader
    cluster.hosts[leader].jobs.sync()
    cluster.run(110)
    disk = deepcopy((cluster.segments[leader], cluster.engines[leader]))
    cluster.cut = {(leader, other), (other, leader)}
    for _ in range(3):
        cluster.send(leader, cluster.connect(leader), ("SET", "k:a", "lost"))

    def fetch_after_a_crash() -> bool:
        monkeypatch.undo()
        cluster.kill(leader)
        (cluster.segments[leader], cluster.engines[leader]), cluster.cut = disk, set()
        cluster.start(leader)
        for key in ("first", *["k:second"] * 3):
            backup.do("SET", key, "new")
        return fetch()

    monkeypatch.setattr(backup.taker, "_fetch_log_entries", fetch_after_a_crash)
    backup.taker.capture()
    assert image_contents(backup.image(backup.moment())).keys() == {b"k:a", b"first", b"k:second"}
    for name in [name for name in backup.archive.list_packs() if name.kind == WHOLE]:
        found = image_contents(backup.image(name))
        assert b"first" in found or b"k:second" not in found


@pytest.mark.slow
def test_follower_that_hears_of_the_barrier_late_adds_no_later_write(monkeypatch: pytest.MonkeyPatch) -> None:
    backup = start_backup()
    cluster, transmit, held = backup.cluster, backup._transmit, []
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", "chain")
    leader = cluster.hosts[cluster.elect()]
    head, middle, tail = leader.metadata_group.catalogue.keyspaces["k"].view.nodes
    backup.do("KEYSPACE", "CREATE", "one", "REPLICAS", 1, "NODES", head)
    leader.default.administer(TransferLeadership(head), lambda _: None)
    backup.moment()
    assert cluster.elect() == head
    backup.unreached, joins = {middle}, {}  # The middle node passes on writes, but not the barrier.

    def delay_frames_to_the_tail(node: int, turn: Turn) -> None:
        if node == head:
            held.extend(frame for frame in turn.frames if frame[0] == tail)
            turn.frames = [frame for frame in turn.frames if frame[0] != tail]

    def reach_the_tail_late(address: str, sequence: int, request: Any) -> bool:
        if not isinstance(request, JoinBarrier):
            return transmit(address, sequence, request)
        joins[int(address)] = address, sequence, request
        if len(joins) == 2:
            monkeypatch.setattr(cluster, "turned", delay_frames_to_the_tail)
            transmit(*joins[head])
            cluster.run(5)
            for key in ("one:first", "k:second"):
                assert cluster.call(head, ("SET", key, 1)) == b"+OK\r\n"
            monkeypatch.undo()
            for frame in held:
                cluster.deliver_frame(head, *frame)
            transmit(*joins[tail])
        return True

    monkeypatch.setattr(backup, "_transmit", reach_the_tail_late)
    found = image_contents(backup.image(backup.moment()))
    assert b"one:first" in found or b"k:second" not in found
    assert len(image_contents(backup.image(backup.moment()))) == 2


@pytest.mark.slow
def test_retention_keeps_every_recovery_point_since_the_horizon() -> None:
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "p", "REPLICATION", "paxos")
    backup.do("SET", "p:old", 1)
    names = []
    for number in range(9):
        backup.do("SET", "a", number)
        names.append(backup.moment())
        if number % 3 == 0:
            backup.taker.request_snapshots()
    backup.shelf.delete(
        [
            str(name)
            for name in expired_packs(
                list(backup.archive.list_packs()), lambda name: name.at_ms <= names[6].at_ms + 1, "run"
            )
        ]
    )
    assert [image_contents(backup.image(name)) for name in names[6:]] == [
        {b"a": b"%d" % n, b"p:old": b"1"} for n in (6, 7, 8)
    ]
    assert names[3].at_ms < restorable_spans(backup.archive.list_packs())[0][0] <= names[6].at_ms
    with pytest.raises(DamageError, match="is missing"):
        backup.image(names[2])


def test_restore_fails_if_the_replay_differs_from_a_live_replica() -> None:
    backup = start_backup()
    backup.do("SET", "a", 1)
    backup.moment()
    backup.cluster.run(11_000)
    backup.do("SET", "b", 1)
    for host in backup.cluster.hosts.values():
        host.default.machine.context.put(b"a", b"rotten", 0)
    with pytest.raises(DamageError, match="does not match the live replica"):
        backup.image(backup.moment())


# -- Randomized test with concurrent clients, migrations and crashes


class BusyCluster(Cluster):
    """A cluster with delayed frames and two busy clients.

    One client writes an increasing counter to keys of several groups in turn. The other transfers amounts
    between groups in transactions.
    """

    KEYS = (b"a:1", b"b:1", b"plain", b"a:2", b"a:3")

    def __init__(self, seed: int) -> None:
        self.draw = random.Random(seed)
        self.flying: list[tuple[int, int, Any]] = []
        self.counter = self.banker = self.owed = self.isolated = 0
        self.acknowledged_ms: list[int] = []
        super().__init__()

    def turned(self, node: int, turn: Turn) -> None:
        if self.counter:
            self.flying += [(node, *frame) for frame in turn.frames]
            turn.frames = []

    def begin(self) -> None:
        """Start the clients after spreading the leaders, since a single leader is trivially consistent."""
        for host in self.hosts.values():
            for log in [log for log in host.router.replicas.values() if log.is_leader and not log.uses_views]:
                log.administer(TransferLeadership(self.draw.randint(1, 3)), lambda _: None)
        self.run(200)
        self.counter, self.banker = self.connect(1), self.connect(1)
        self._count()

    def _count(self) -> None:
        number = len(self.acknowledged_ms)
        self.send(1, self.counter, ("SET", self.KEYS[number % len(self.KEYS)], number))

    def run(self, milliseconds: int) -> None:
        """Advance time, and run the clients only in bursts so that long waits stay cheap."""
        for left in range(milliseconds, 0, -1):
            super().run(1)
            if self.counter and (left < 20 or left % 10 == 0):
                self._step()

    def _step(self) -> None:
        flying, self.flying = self.flying, []
        for sender, peer, envelopes in flying:
            if peer == self.isolated:
                self.flying.append((sender, peer, envelopes))
            elif peer in self.hosts:
                self.hosts[peer].set_time(self.now_ns, self.wall_ms)
                self.hosts[peer].peer_input.on_frame(sender, envelopes)
                self.turn(peer)
        if reply := self.received(1, self.counter):
            self.acknowledged_ms += [self.wall_ms] * (reply == b"+OK\r\n")
            self._count()
        self.owed -= len(parse_replies(self.received(1, self.banker)))
        if not self.owed:
            one, other = self.draw.sample(self.KEYS, 2)
            self.owed = 4
            self.send(1, self.banker, ("MULTI",), ("INCR", one + b"$"), ("DECR", other + b"$"), ("EXEC",))


def check_seed(seed: int, isolates: bool = False) -> Counter[str]:
    """Run one seed, and assert that every complete recovery point is a state that the cluster had.

    Return the number of recovery points checked, and how many had a migration or an undecided transaction.
    With `isolates`, every other capture reaches only node 3, and the frames to that node are held meanwhile.
    """
    cluster = BusyCluster(seed)
    cluster.elect()
    backup, rng = BackupHarness(cluster), cluster.draw
    backup.do("KEYSPACE", "CREATE", "a", "PARTITION", "hash", "SHARDS", 3)
    backup.do("KEYSPACE", "CREATE", "b", "REPLICATION", rng.choice(MODES[:3]))
    backup.moment()
    cluster.begin()

    def between() -> None:
        cluster.run(rng.choice((0, 0, 0, 1, 3, 15)))
        victim = rng.choice((2, 3))
        if victim not in cluster.hosts and rng.random() < 0.1:
            cluster.start(victim)
        elif len(cluster.hosts) == 3 and rng.random() < 0.004:
            cluster.kill(victim)

    backup.between = between
    for attempt in range(12):
        backup.unreached = set(rng.sample((1, 2, 3), rng.choice((0, 0, 0, 1, 2))))
        cluster.isolated = 3 if isolates and attempt % 2 else 0
        if cluster.isolated:
            backup.unreached = {1, 2}
        if rng.random() < 0.2:
            cluster.send(1, cluster.connect(1), ("KEYSPACE", "ALTER", "a", "SHARDS", rng.randint(1, 4)))
        if rng.random() < 0.1:
            backup.taker.request_snapshots()
        backup.once()
    seen: Counter[str] = Counter()
    for name in [name for name in backup.archive.list_packs() if name.kind == WHOLE]:
        image, point = backup.image(name), read_restore_point(backup.archive, name)
        found = image_contents(image)
        counted = sorted(int(found[key]) for key in BusyCluster.KEYS if key in found)
        done = max(counted, default=-1) + 1
        assert counted == list(range(done))[-len(BusyCluster.KEYS) :], (
            "inconsistent: a later write without an earlier one"
        )
        minimum, maximum = (
            sum(at < end for at in cluster.acknowledged_ms) for end in (point.since_ms, point.cut_ms)
        )
        assert minimum <= done <= maximum + 1, "inconsistent: not the state at the recorded time"
        assert sum(int(found.get(key + b"$", 0)) for key in BusyCluster.KEYS) == 0, (
            "inconsistent: half a transaction"
        )
        seen.update(
            moments=1, moves=bool(image.catalogue.migrations), votes=bool(image.resolved_transactions)
        )
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [2, pytest.param(100, marks=pytest.mark.soak)])
def test_recovery_points_are_consistent_during_migrations_transactions_and_crashes(seeds: int) -> None:
    seen = sum(map(check_seed, range(seeds)), Counter[str]())
    print(dict(seen))
    assert seen["moves"]
    assert seen["votes"]


@pytest.mark.soak
def test_recovery_points_are_consistent_if_the_backup_reaches_only_a_lagging_node() -> None:
    assert check_seed(0, isolates=True)["moments"] > 1


def _trust_any_replica(patch: pytest.MonkeyPatch) -> None:
    # Only a pause that the backup ends can expire here. test_distance.py covers pauses among the leaders.
    patch.setattr(barrier, "_connected", lambda _: {})
    patch.setattr(
        capture,
        "barrier_position",
        lambda _, positions, alone: max((each.end for each in positions.values()), default=None),
    )


def _skip_transaction_resolution(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Image, "resolve_transactions", lambda _: None)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("mutate", "isolates"), [(_trust_any_replica, True), (_skip_transaction_resolution, False)]
)
def test_consistency_check_catches_injected_bugs(
    mutate: Callable[[pytest.MonkeyPatch], None], isolates: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match="inconsistent"):
        list(map(partial(check_seed, isolates=isolates), range(20)))


def test_stopped_backup_exits_although_the_cluster_is_unreachable() -> None:
    backup = start_backup()
    backup.do("CONFIG", "SET", "comity-backup-run", "")
    backup.once()
    backup.unreached = {1, 2, 3}
    backup.once()
    assert backup.taker.run_cancelled


@pytest.mark.parametrize("old_nodes", [{1}, {1, 2, 3}])
def test_nodes_below_the_floor_are_not_copied(old_nodes, monkeypatch) -> None:
    backup = start_backup()
    nodes = backup.taker.nodes
    decode = nodes._decode

    def as_sent(data, kind):
        reply = decode(data, kind)
        is_old = kind is Greeting and reply.node in old_nodes
        return msgspec.structs.replace(reply, format=FLOOR - 1) if is_old else reply

    backup.moment()
    monkeypatch.setattr(nodes, "_decode", as_sent)
    if len(old_nodes) == 3:
        with pytest.raises(BackupError, match=f"has format {FLOOR - 1}.*nothing was copied"):
            backup.taker.capture()
    else:
        assert {each.node for each in backup.taker.poll_nodes().values()} == {2, 3}


def test_greeting_without_a_format_is_below_the_floor() -> None:
    sent = msgspec.msgpack.encode((1, 1, "run", 1, {}, None))
    assert msgspec.msgpack.decode(sent, type=Greeting).format < FLOOR
