"""The fast path leaves an event to a turn whenever one of its conditions does not hold."""

import random
from functools import partial
from operator import attrgetter

import pytest
from tests.support.interleaved_cluster import Interleaved
from tests.support.memory_cluster import encode

from comity.node.fast_path.leader import Leader
from comity.node.groups.log.reads import ROUND_TIMEOUT_NS
from comity.node.runtime.messages.confirmation import KIND_TERM_QUERY, KIND_TERM_REPORT
from comity.node.runtime.messages.core import KIND_CORE, KIND_FORWARD, KIND_REPORT
from comity.node.runtime.own_state import OwnState, Standing
from comity.protocols.raft.messages import CODEC, Append, AppendReply, Heartbeat, ReadIndex, ReadIndexReply
from comity.replica import Committed
from comity.replica.logged import COMMAND, NOOP, Entry
from comity.store.payloads.batches import INTERNAL_COMMAND_PREFIX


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


def replace(monkeypatch, host, path, value):
    """Replace the attribute or property of a host's component that a dotted path names."""
    owner_path, _, name = path.rpartition(".")
    owner = attrgetter(owner_path)(host)
    is_property = isinstance(getattr(type(owner), name, None), property)
    monkeypatch.setattr(type(owner) if is_property else owner, name, value)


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
    ("speculator.dirty_groups", True),
    ("context.own_state", OwnState(Standing.REFUSED)),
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
        ("follower", "default.is_catching_up", True),
        ("leader", "default.committed_entries", True),
        ("leader", "default.traced_entries", True),
        ("leader", "default.machine.indexes_lag", True),
        ("leader", "default.writes.proposer.forwarded", True),
        ("leader", "default.writes.proposer.large_entry_pending", True),
    ],
)
def test_node_with_other_work_does_not_enter_the_fast_path(unchanged, monkeypatch, role, path, value):
    cluster, host = unchanged, getattr(unchanged, role)
    message = ReadIndex(cluster.term, 1) if role == "leader" else Heartbeat(cluster.term, 0, 0)
    with monkeypatch.context() as patch:
        replace(patch, host, path, value)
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
    "two Appends": lambda a, b: [a, b],
    "a gap": lambda a, b: [b],
}


@pytest.mark.parametrize("name", FRAMES)
def test_follower_declines_a_frame_with(unchanged, name):
    assert not unchanged.accepts(unchanged.follower, FRAMES[name](*unchanged.appends(2)))


@pytest.mark.parametrize("second", [0, 2], ids=["a repetition", "a gap"])
def test_turn_stores_the_appends_before_one_that_does_not_extend_the_log(cluster, second):
    host, appends = cluster.follower, cluster.appends(3)
    log, last = host.default.core.log, host.default.core.log.last + 1
    assert not cluster.accepts(host, [appends[0], appends[second]])
    acknowledgement = core(AppendReply(cluster.term, last))
    turn = host.turn()
    assert (log.last, log.durable) == (last, last - 1)
    assert not any(acknowledgement in envelopes for _, envelopes in turn.frames)
    assert log.entry(last).payload in turn.wal_write.data
    host.on_wal_written(turn.wal_write.sequence)
    assert (host.turn().frames, log.durable) == ([(cluster.leader.config.node, [acknowledgement])], last)


@pytest.mark.parametrize("count", [1, 2])
def test_follower_acknowledges_an_append_only_when_its_own_write_is_durable(cluster, count):
    host = cluster.follower
    log, output = host.default.core.log, cluster.step_outputs[host.config.node]
    assert cluster.accepts(host, cluster.appends(1))
    started, last = output.take(), log.last
    assert (started.frames, log.durable) == ([], last - 1)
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


@pytest.mark.parametrize(
    ("newer", "refused", "ahead"), [(0, False, 0), (1, False, 0), (0, True, 0), (0, False, 1)]
)
def test_follower_answers_a_read_only_at_an_index_that_it_can_use(cluster, newer, refused, ahead):
    host = cluster.follower
    for _ in range(2):  # The first read renews the ACL lease, which takes a turn.
        cluster.settle(1)
        cluster.ask(host, "GET k")
    raft, is_usable = host.default.core, not (newer or refused or ahead)
    reply = ReadIndexReply(cluster.term + newer, raft.read_index.batch_id, raft.log.commit + ahead, refused)
    assert cluster.accepts(host, [core(reply)]) == is_usable
    assert bool(cluster.step_outputs[host.config.node].take().replies) == is_usable


@pytest.mark.parametrize(("kind", "sender"), [(KIND_FORWARD, 9), (KIND_REPORT, 0)])
def test_leader_takes_batches_only_from_forwards_of_accepted_nodes(unchanged, monkeypatch, kind, sender):
    host, taken = unchanged.leader, []
    monkeypatch.setattr(Leader, "on_forward", lambda _, peer, body: taken.append(body) or True)
    monkeypatch.setitem(host.peers.rejected, 9, "a removed node")
    assert unchanged.accepts(host, [(0, KIND_FORWARD, b"good")])
    assert not unchanged.accepts(host, [(0, kind, b"bad")], sender)
    assert taken == [b"good"]


def test_leader_declines_a_malformed_forward(unchanged):
    assert not unchanged.accepts(unchanged.leader, [(0, KIND_FORWARD, b"\xc1")])


def test_step_confirms_no_read_of_a_rejected_node(unchanged, monkeypatch):
    host, query = unchanged.leader, [(0, KIND_TERM_QUERY, b"")]
    monkeypatch.setattr(type(host.confirmations), "report", lambda *_: b"")
    assert unchanged.accepts(host, query)
    monkeypatch.setitem(host.peers.rejected, unchanged.follower.config.node, "a removed node")
    assert not unchanged.accepts(host, query)


@pytest.mark.parametrize(
    "path", ["context.background_due", "context.reconcile_due", "speculator.dirty_groups"]
)
def test_confirmation_that_causes_other_work_ends_with_a_turn(unchanged, monkeypatch, path):
    host, report = unchanged.follower, [(0, KIND_TERM_REPORT, b"")]
    monkeypatch.setattr(host.context, "dirty_groups", {})
    monkeypatch.setitem(host.peer_input.handlers, KIND_TERM_REPORT, lambda *_: None)
    assert unchanged.accepts(host, report)
    replace(monkeypatch, host, path, True)
    assert not unchanged.accepts(host, report)


@pytest.mark.parametrize(("name", "value"), [("on_fast_path", False), ("dirty_groups", {0: None})])
def test_timer_runs_no_step_after_an_event_on_the_general_path(unchanged, monkeypatch, name, value):
    host = unchanged.leader
    assert unchanged.accepts(host, [core(ReadIndex(unchanged.term, 1))])
    monkeypatch.setattr(Leader, "on_timer", lambda _: pytest.fail("the replica may no longer be the leader"))
    monkeypatch.setattr(host.context, name, value)
    host.fast_path.on_timer()


def test_follower_takes_no_step_until_a_turn_has_seen_the_new_leader(unchanged, monkeypatch):
    host = unchanged.follower
    monkeypatch.setattr(type(host.context.events), "is_announced_to", lambda *_: True)
    monkeypatch.setattr(host.default, "leader", 6 - host.config.node - host.default.leader)
    host.context.on_fast_path = False
    assert not unchanged.accepts(host, [core(Heartbeat(unchanged.term, 0, 0))])


@pytest.mark.parametrize(("kind", "payload"), [(NOOP, b""), (COMMAND, INTERNAL_COMMAND_PREFIX)])
def test_follower_leaves_a_special_entry_that_an_append_commits_to_a_turn(cluster, kind, payload):
    host, term = cluster.follower, cluster.term
    log = host.default.core.log
    ordinary = log.entry(log.last)
    cluster.writes_at_once = True
    frame = [core(Append(term, log.last, term, log.commit, [Entry(term, kind, payload)]))]
    receive = partial(host.peer_input.on_frame, cluster.leader.config.node, frame)
    host.context.on_fast_path = False
    cluster.handle(host.config.node, receive, receive)
    frame = [core(Append(term, log.last, term, log.last, [ordinary]))]
    applied = host.default.machine.applied
    assert not cluster.accepts(host, frame)
    assert (log.commit, host.default.machine.applied) == (applied + 1, applied)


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


def test_leader_takes_no_other_message_for_a_read_index(unchanged):
    assert not unchanged.accepts(unchanged.leader, [core(Heartbeat(unchanged.term, 0, 0))])


@pytest.mark.parametrize(
    ("kind", "payload"),
    [(NOOP, b""), (COMMAND, INTERNAL_COMMAND_PREFIX), (COMMAND, bytes(1 << 18))],
    ids=["no-op", "internal", "large"],
)
def test_step_applies_no_special_or_large_entry(cluster, monkeypatch, kind, payload):
    host, term, cluster.writes_at_once = cluster.follower, cluster.term, True
    log = host.default.core.log
    frame = [core(Append(term, log.last, term, log.commit, [Entry(term, kind, payload)]))]
    receive = partial(host.peer_input.on_frame, cluster.leader.config.node, frame)
    host.context.on_fast_path = False
    cluster.handle(host.config.node, receive, receive)
    assert cluster.accepts(host, [core(Heartbeat(term, 0, 0))])
    monkeypatch.setattr(type(host.default), "apply_entries", lambda *_: pytest.fail("it needs a turn"))
    assert not cluster.accepts(host, [core(Heartbeat(term, log.last, 0))])
    assert log.commit == log.last


def test_step_that_applies_an_entry_has_the_memory_limit_checked_again(unchanged, monkeypatch):
    host = unchanged.follower
    assert unchanged.accepts(host, [core(Heartbeat(unchanged.term, 0, 0))])
    epoch = host.context.admission_epoch
    replace(monkeypatch, host, "default.eviction.budget", True)
    host.fast_path.replicas[0].apply_queued()
    assert host.context.admission_epoch > epoch


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("context.frames", {3: []}),
        ("context.background_due", True),
        ("context.timers.cached_deadline_ns", 0),
        ("clients.has_other_work", True),
        ("coordinator.has_pending_work", True),
        ("speculator.dirty_groups", True),
    ],
)
def test_step_that_causes_other_work_ends_with_a_turn(unchanged, monkeypatch, path, value):
    host = unchanged.follower
    assert unchanged.accepts(host, [core(Heartbeat(unchanged.term, 0, 0))])
    monkeypatch.setattr(host.context, "dirty_groups", {})
    replace(monkeypatch, host, path, value)
    host.fast_path.replicas[0].send_replies()
    assert not host.context.on_fast_path


def offer(cluster, host, text, before_sending=lambda: None):
    """Pass a command to a node's fast path as the server does, and return the I/O of the step."""
    host.set_time(cluster.now_ns, cluster.wall_ms, True)
    host.client_input.on_chunks({cluster.clients[host]: encode(text.split())})
    before_sending()
    host.fast_path.after_client_input()
    return cluster.step_outputs[host.config.node].take()


def on_fast_path(cluster, role):
    """Return the leader or the follower, ready to send its client's next command in a step."""
    host = getattr(cluster, role)
    for _ in range(2):  # The first read renews the ACL lease, which takes a turn.
        cluster.ask(host, "GET k")
        cluster.settle(1)
    cluster.received(host.config.node, cluster.clients[host])
    message = ReadIndex(cluster.term, 1) if role == "leader" else Heartbeat(cluster.term, 0, 0)
    assert cluster.accepts(host, [core(message)])
    cluster.step_outputs[host.config.node].take()
    return host


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_command_is_sent_in_a_step(cluster, role):
    host = on_fast_path(cluster, role)
    assert offer(cluster, host, "INCR k").frames
    assert host.context.on_fast_path


@pytest.mark.parametrize("command", ["INCR k", "GET k"])
def test_deposed_leader_takes_no_step_for_a_command(cluster, monkeypatch, command):
    host = on_fast_path(cluster, "leader")
    monkeypatch.setattr(Leader, "has_other_work", lambda _: False)
    monkeypatch.setattr(Leader, "send_pending", lambda _: pytest.fail("the replica is no longer the leader"))
    host.fast_path.on_frame(cluster.follower.config.node, [core(Heartbeat(cluster.term + 1, 0, 0))])
    host.turn()
    last = host.default.core.log.last
    output = offer(cluster, host, command)
    assert (output.wal_write, output.replies, host.default.core.log.last) == (None, [], last)
    assert {peer for peer, _ in output.frames} <= {cluster.follower.config.node}


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("path", "value", "is_entering"),
    [
        ("default.committed_entries", [Committed(99, 1, COMMAND, b"")], False),
        ("default.reads.awaiting_apply", [(99, 0, [])], False),
        ("jobs.needs_tick", True, False),
        ("clients.plain_replies", [(99, b"+OK\r\n")], False),
        ("context.background_due", True, False),
        ("context.dirty_groups", {0: None, 1: None}, False),
        ("context.timers.cached_deadline_ns", 0, False),
        ("speculator.dirty_groups", True, False),
        ("speculator.dirty_groups", {99: None}, True),
    ],
)
def test_command_is_left_to_a_turn_if_other_work_waits(cluster, monkeypatch, path, value, is_entering):
    host = on_fast_path(cluster, "follower")
    host.context.on_fast_path = not is_entering
    output = offer(cluster, host, "INCR k", partial(replace, monkeypatch, host, path, value))
    assert (output.frames, host.context.on_fast_path) == ([], False)
    assert 0 in host.context.dirty_groups


@pytest.mark.parametrize(
    ("path", "value"),
    [("context.frames", {3: []}), ("context.background_due", True), ("clients.has_work", True)],
)
def test_input_that_causes_work_outside_the_groups_ends_with_a_turn(unchanged, monkeypatch, path, value):
    host = unchanged.follower
    assert unchanged.accepts(host, [core(Heartbeat(unchanged.term, 0, 0))])
    replace(monkeypatch, host, path, value)
    host.fast_path.after_client_input()
    assert not host.context.on_fast_path


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_entry_that_a_read_index_commits_is_applied_before_any_read(cluster, is_abandoned):
    host, cluster.writes_at_once = on_fast_path(cluster, "follower"), True
    raft = host.default.core
    cluster.ask(cluster.leader, "INCR k")
    assert cluster.accepts(host, list(cluster.pending.pop((host.config.node, cluster.leader.config.node))))
    assert offer(cluster, host, "GET k").frames
    if is_abandoned:
        host.default.reads.retry_round(cluster.now_ns + ROUND_TIMEOUT_NS)
    reply = ReadIndexReply(cluster.term, raft.read_index.batch_id, raft.log.commit + 1, False)
    assert not cluster.accepts(host, [core(reply)])
    assert not cluster.step_outputs[host.config.node].take().replies
    replies = [data for _, data in host.turn().replies]
    assert host.default.machine.applied == reply.index
    assert replies == ([] if is_abandoned else [b"$1\r\n3\r\n"])


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("default.core.read_index.waiting_reads", [99]),
        ("default.committed_entries", [Committed(99, 1, COMMAND, b"")]),
    ],
)
def test_read_index_is_left_to_a_turn_if_other_work_waits(cluster, monkeypatch, path, value):
    host = on_fast_path(cluster, "follower")
    assert offer(cluster, host, "GET k").frames
    raft = host.default.core
    replace(monkeypatch, host, path, value)
    reply = ReadIndexReply(cluster.term, raft.read_index.batch_id, raft.log.commit, False)
    assert not cluster.accepts(host, [core(reply)])
    assert not cluster.step_outputs[host.config.node].take().replies


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_command_that_enters_the_fast_path_beside_other_work_is_answered_at_once(cluster, monkeypatch, role):
    host = on_fast_path(cluster, role)
    host.context.on_fast_path = False
    timers, deadline_ns = host.context.timers, host.context.timers.deadline_ns()
    with monkeypatch.context() as patch:  # A timer's deadline cannot be cached while its work is in progress.
        patch.setattr(type(timers), "deadline_ns", lambda _: deadline_ns)
        timers.cached_deadline_ns = 0
        cluster.ask(host, "INCR k")
    cluster.settle(1)
    assert cluster.received(host.config.node, cluster.clients[host]) == b":3\r\n"
