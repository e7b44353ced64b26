"""The fast path leaves an event to a turn whenever one of its conditions does not hold."""

import random
from operator import attrgetter

import pytest
from tests.support.interleaved_cluster import Interleaved
from tests.support.memory_cluster import encode

from comity.node.runtime.messages import KIND_CORE, KIND_FORWARD, KIND_REPORT
from comity.protocols.raft.messages import CODEC, Append, AppendReply, Heartbeat, ReadIndex, ReadIndexReply
from comity.replica.logged import COMMAND, Entry


class IdleCluster(Interleaved):
    """Three nodes on the fast path, with a client at the leader and one at a follower."""

    def __init__(self):
        super().__init__(3, ("default",), {"eager_commit": False}, is_fast=True)
        leader = self.elect()
        self.run(20)
        self.leader, self.follower = self.hosts[leader], self.hosts[leader % 3 + 1]
        self.clients = {host: self.connect(host.config.node) for host in (self.leader, self.follower)}
        self.term = self.leader.default.core.term
        for _ in range(2):
            self.ask(self.leader, "INCR k")
            self.settle(3)
        while self.follower.default.committed_entries:
            self.settle(1)

    def ask(self, host, text):
        self.submit(host.config.node, {self.clients[host]: encode(text.split())})

    def settle(self, milliseconds):
        for _ in range(milliseconds):
            while any(self.pending.values()):
                self.deliver_one(random.Random(0))
            self.tick()

    def appends(self, count):
        """Return the Appends that the follower expects next."""
        log = self.follower.default.core.log
        entry = Entry(self.term, COMMAND, log.entry(log.last).payload)
        return [core(Append(self.term, log.last + n, self.term, log.commit, [entry])) for n in range(count)]

    def accepts(self, host, frame, sender=0):
        """Offer the leader or the follower a frame of the other, and return whether a step has handled it."""
        other = self.follower if host is self.leader else self.leader
        host.fast_path.on_frame(sender or other.config.node, frame)
        return host.context.on_fast_path


def core(message):
    return 0, KIND_CORE, CODEC.encode(message)


@pytest.fixture(scope="module")
def shared_cluster():
    return IdleCluster()


@pytest.fixture
def unchanged(shared_cluster, monkeypatch):
    """A cluster that tests can share, because the frames that the fast path declines are dropped."""
    monkeypatch.setattr(type(shared_cluster.leader.peer_input), "on_frame", lambda *_: None)
    return shared_cluster


@pytest.fixture
def cluster():
    return IdleCluster()


NODE_CONDITIONS = [
    ("context.serving", False),
    ("context.dirty_groups", {1: None}),
    ("context.frames", {3: []}),
    ("context.background_due", True),
    ("context.reconcile_due", True),
    ("context.stopping", True),
    ("context.clock_unchecked", True),
    ("context.timeout_extension.ns", 1),
    ("context.groups_at_barrier", ()),
    ("context.tracer.awaiting_wal_write", True),
    ("context.tracer.in_wal_write", True),
    ("wal.write_due", True),
    ("disk.problems", True),
    ("jobs.needs_tick", True),
    ("jobs.at_unflushed_limit", True),
    ("clients.has_work", True),
    ("coordinator.has_pending_work", True),
    ("scripts.has_pending_work", True),
    ("peers.own_state_loss_report", True),
    ("default.leader", 9),
    ("default.installing_snapshot", True),
    ("default.traced_entries", True),
    ("default.committed_entries", True),
    ("default.core.busy", True),
]


@pytest.mark.parametrize(
    ("role", "path", "value"),
    [
        *(("follower", *condition) for condition in NODE_CONDITIONS),
        ("follower", "default.is_standby", True),
        ("leader", "default.committed_entries", True),
        ("leader", "default.traced_entries", True),
        ("leader", "default.writes.forwarded", True),
        ("leader", "default.writes.large_entry_pending", True),
    ],
)
def test_node_with_other_work_does_not_enter_the_fast_path(unchanged, monkeypatch, role, path, value):
    cluster, host = unchanged, getattr(unchanged, role)
    message = ReadIndex(cluster.term, 1) if role == "leader" else Heartbeat(cluster.term, 0, 0)
    owner_path, _, name = path.rpartition(".")
    owner = attrgetter(owner_path)(host)
    with monkeypatch.context() as patch:
        if isinstance(getattr(type(owner), name, None), property):
            owner = type(owner)
        patch.setattr(owner, name, value)
        host.context.on_fast_path = False
        assert not cluster.accepts(host, [core(message)])
    assert cluster.accepts(host, [core(message)])


FRAMES = {
    "no message": lambda a, b: [],
    "two groups": lambda a, b: [a, (5, *b[1:])],
    "another kind": lambda a, b: [a, (0, KIND_REPORT, b[2])],
    "another type": lambda a, b: [a, core(Heartbeat(9, 0, 0))],
    "an unreadable message": lambda a, b: [a, (0, KIND_CORE, b"?")],
    "only an unreadable message": lambda a, b: [(0, KIND_CORE, b"?")],
    "only another kind": lambda a, b: [(0, KIND_REPORT, a[2])],
    "a gap": lambda a, b: [b, a],
    "a repetition": lambda a, b: [a, a],
}


@pytest.mark.parametrize("name", FRAMES)
def test_follower_declines_a_frame_with(unchanged, name):
    assert not unchanged.accepts(unchanged.follower, FRAMES[name](*unchanged.appends(2)))


@pytest.mark.parametrize("count", [1, 2])
def test_follower_acknowledges_appends_only_when_their_own_write_is_durable(cluster, count):
    host = cluster.follower
    log, output = host.default.core.log, cluster.outputs[host.config.node]
    assert cluster.accepts(host, cluster.appends(count))
    started, last = output.take(), log.last
    assert (started.frames, log.durable) == ([], last - count)
    assert not cluster.accepts(host, cluster.appends(count))
    assert not host.turn().frames
    host.fast_path.on_wal_written(started.wal_write.sequence)
    acknowledgement = core(AppendReply(cluster.term, last))
    assert host.turn().frames == [(cluster.leader.config.node, [acknowledgement])]
    assert log.durable == last


def test_write_that_a_turn_has_started_is_completed_by_a_turn(cluster):
    host = cluster.follower
    host.context.on_fast_path = False
    host.peer_input.on_frame(cluster.leader.config.node, cluster.appends(1))
    sequence = host.turn().wal_write.sequence
    assert cluster.accepts(host, [core(Heartbeat(cluster.term, 0, 0))])
    host.fast_path.on_wal_written(sequence)
    assert not host.context.on_fast_path


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("reason", ["a group waits for a turn", "the segment is full"])
def test_follower_declines_appends_if(unchanged, monkeypatch, count, reason):
    cluster, host = unchanged, unchanged.follower
    assert cluster.accepts(host, [core(Heartbeat(cluster.term, 0, 0))])
    if reason == "the segment is full":
        host.fast_path.replicas[0].wal_limit_bytes = host.wal.bytes_written
    else:
        monkeypatch.setitem(host.context.dirty_groups, 0, None)
    assert not cluster.accepts(host, cluster.appends(count))


@pytest.mark.parametrize(("newer", "sender"), [(-1, 0), (1, 0), (0, 9)])
def test_leader_declines_a_read_index_of_another_term_or_a_stranger(unchanged, newer, sender):
    assert not unchanged.accepts(unchanged.leader, [core(ReadIndex(unchanged.term + newer, 1))], sender)


@pytest.mark.parametrize(("newer", "refused", "ahead"), [(1, False, 0), (0, True, 0), (0, False, 1)])
def test_follower_answers_no_read_at_an_index_that_it_cannot_use(cluster, newer, refused, ahead):
    host = cluster.follower
    cluster.ask(host, "GET k")
    raft = host.default.core
    reply = ReadIndexReply(cluster.term + newer, raft.read_index.batch_id, raft.log.commit + ahead, refused)
    assert not cluster.accepts(host, [core(reply)])
    assert not cluster.outputs[host.config.node].take().replies


def test_leader_declines_a_batch_from_a_rejected_node(cluster):
    cluster.ask(cluster.follower, "INCR k")
    host, node = cluster.leader, cluster.leader.config.node
    (forward,) = [
        each for each in cluster.pending[node, cluster.follower.config.node] if each[1] == KIND_FORWARD
    ]
    host.peers.rejected[9], last = "a removed node", host.default.core.log.last
    assert not cluster.accepts(host, [forward], sender=9)
    assert (host.default.core.log.last, bool(host.default.writes.forwarded)) == (last, False)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_leader_appends_in_no_step_while_its_last_write_is_in_flight(cluster, role):
    host, node = cluster.leader, cluster.leader.config.node
    cluster.ask(host, "INCR k")
    writes = cluster.pending.pop((node, 0))
    cluster.settle(1)
    assert cluster.received(node, cluster.clients[host]).endswith(b":3\r\n")
    cluster.ask(getattr(cluster, role), "INCR k")
    cluster.settle(1)
    assert host.default.core.log.durable == host.default.core.log.last - 2
    assert host.wal.last_sequence == writes[0]
