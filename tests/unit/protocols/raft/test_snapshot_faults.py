"""A follower gets one whole snapshot, whatever happens at any step of the transfer."""

import random
from itertools import count

import pytest
from tests.support.protocols.cluster import SECOND
from tests.support.protocols.log_cluster import CHUNK_COMMANDS
from tests.support.protocols.raft_cluster import Cluster, with_logs

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.messages import AppendReply, Heartbeat, InstallSnapshot, SnapshotReply
from comity.replica import AddMember, Member, TransferLeadership
from comity.replica.logged.chunk_window import MAX_WINDOW_CHUNKS
from comity.replica.logged.snapshots import MAX_STAGING_CHUNKS, REJECTED_PAUSE_NS


class Transfer(Cluster):
    """Node 1 is about to send node 3 a snapshot. Packets and disk reads are reordered and repeated."""

    def __init__(self, chunks, seed):
        super().__init__(3, options=RaftOptions(keep_log_bytes=1, max_log_bytes=1))
        self.rng, self.old_packets, self.old_reads, self.sent_cursors = random.Random(seed), [], [], []
        self.elect(1)
        self.crash(3)
        self.write_and_compact(chunks * CHUNK_COMMANDS)
        self.settle()
        self.restart(3)
        self.now_ns = self[1].deadline_ns
        self.wake(1)

    def write_and_compact(self, commands=5):
        held, self.network = self.network, []
        reads, self.nodes[1].reads = self.nodes[1].reads, []
        self.isolate(3)
        for _ in range(commands):
            self.propose(1, b"%d" % self.requests)
        self.settle([1, 2])
        self.flush(1)
        self.flush(2)
        self.heal()
        self.network += held
        self.nodes[1].reads += reads

    def transmit(self, sender, peer, message):
        super().transmit(sender, peer, message)
        if isinstance(message, InstallSnapshot):
            self.sent_cursors.append(message.cursor)

    def audit(self, number):
        super().audit(number)
        assert len({chunk.index for chunk in self.nodes[number].disk.staged}) <= 1, "snapshots were mixed"

    def advance(self, steps):
        """Take up to `steps` steps, in which no time passes. Return whether the follower has caught up."""
        rng = self.rng
        for _ in range(steps):
            if self.has_caught_up():
                break
            if self.network:
                self.old_packets.append(self.network.pop(rng.randrange(len(self.network))))
                self.deliver(self.old_packets[-1])
            if self.old_packets and rng.random() < 0.3:
                self.deliver(rng.choice(self.old_packets))
            if rng.random() < 0.7:
                self.old_reads += self.nodes[1].reads
                self.nodes[1].reads[:0] = rng.sample(self.old_reads, min(1, len(self.old_reads)))
                for node in self.up():
                    self.sync(node)
                    self.serve_snapshots(node)
        return self.has_caught_up()

    def has_caught_up(self):
        return self.nodes[3].disk.state.commands == self.nodes[1].disk.state.commands

    def restart_follower(self):
        self.crash(3)
        self.restart(3)


FAULTS = {
    "newer snapshot": Transfer.write_and_compact,
    "restart": Transfer.restart_follower,
    "loss": lambda cluster: cluster.network.clear(),
    "new leader": lambda cluster: cluster.administer(1, TransferLeadership(2)),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_follower_catches_up_after_a_fault_at_any_step(fault):
    for step in count():
        cluster = Transfer(chunks=5, seed=1)
        if cluster.advance(step):
            break
        assert step < 100
        FAULTS[fault](cluster)
        cluster.advance(40)
        assert cluster.run(3 * SECOND, cluster.has_caught_up), step
        cluster.check()
    assert step > 10


@pytest.mark.parametrize("seed", range(4))
def test_reordered_and_repeated_messages_cause_no_resend(seed):
    cluster = Transfer(chunks=20, seed=seed)
    assert cluster.advance(1000)
    assert len(cluster.sent_cursors) == 20


@pytest.mark.parametrize(
    "reply",
    [SnapshotReply(1, 7, b""), AppendReply(1, 1), AppendReply(1, 0, 1)],
    ids=["another snapshot", "acknowledgement", "rejection"],
)
def test_late_reply_does_not_restart_the_transfer(reply):
    cluster = Transfer(chunks=10, seed=1)
    for _ in range(200):
        cluster.advance(1)
        cluster.receive(1, 3, reply)
        assert not cluster[1].followers.progress[3].was_outrun
    assert cluster.has_caught_up()
    assert len(cluster.sent_cursors) == 10


def test_new_member_gets_neither_hidden_entries_nor_a_snapshot_from_among_them():
    cluster = Cluster(3)
    leader = cluster.elect(1)
    for command in (b"secret=1", b"secret=0"):
        cluster.flush(1, compact=False)
        cluster.propose(1, command)
        cluster.settle()
    leader.followers.hidden_through = leader.log.commit
    joiner = cluster.add(4)
    cluster.administer(1, AddMember(Member(4, "host4:7101")))
    cluster.run(SECOND)
    assert joiner.core.log.last == 0
    cluster.flush(1, compact=False)
    cluster.run(SECOND)
    assert (joiner.disk.state.values, cluster.log(4)) == ({b"secret": 0}, [])


# -- the receiver alone


@pytest.fixture
def follower():
    return with_logs({1: [1], 2: [1], 3: [1]}, 1)[2]


def offer(core, numbers, term=1, index=50, now_ns=0, last=-1):
    """Deliver numbered chunks, and return the numbers of those that the core wants stored."""
    for number in numbers:
        following = b"" if number == last else bytes(number + 1)
        core.receive(now_ns, 1, InstallSnapshot(term, index, 1, b"", bytes(number), following, b""))
    return [len(write.chunk.cursor) for write in core.take(now_ns).snapshot]


@pytest.mark.parametrize("other", [{"term": 2}, {"index": 51}])
def test_chunk_of_another_term_or_snapshot_does_not_continue_a_transfer(follower, other):
    assert offer(follower, [0, 1]) == [0, 1]
    assert offer(follower, [2, 0], **other) == [0]


def test_only_one_window_of_early_chunks_is_kept(follower):
    assert offer(follower, [0, *range(2, MAX_WINDOW_CHUNKS + 3), 1]) == [0, 1]


def test_chunks_are_ignored_for_a_while_after_the_host_rejected_one(follower):
    offer(follower, [0])
    follower.snapshot_refused(0)
    assert offer(follower, [0], now_ns=REJECTED_PAUSE_NS - 1) == []
    assert offer(follower, [0], now_ns=REJECTED_PAUSE_NS) == [0]


WAITING = MAX_STAGING_CHUNKS + 1
ENDINGS = {
    "none": lambda _: None,
    "lost leader": lambda core: core.peer_lost(0, 1),
    "new leader": lambda core: core.receive(0, 3, Heartbeat(2, 0, 0)),
    "rejection": lambda core: core.snapshot_refused(0),
    "last chunk": lambda core: offer(core, [WAITING], last=WAITING),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_slow_disk_resumes_a_transfer_unless_it_has_ended(follower, ending):
    offer(follower, range(WAITING))
    ENDINGS[ending](follower)
    for _ in range(MAX_STAGING_CHUNKS):
        follower.snapshot_staged(0)
    effects = follower.take(0)
    requests = [len(send.message.cursor) for send in effects.send + effects.send_durable]
    assert requests == ([WAITING] if ending == "none" else [])


@pytest.mark.parametrize("is_installing", [False, True])
@pytest.mark.parametrize(
    "compact", [lambda core: core.compact_all(1), lambda core: core.compact_unneeded(0, 1)]
)
def test_log_is_compacted_on_request_except_during_an_installation(compact, is_installing):
    cluster = Cluster(3)
    cluster.elect(1)
    offer(cluster[2], [0], last=0 if is_installing else 1)
    compact(cluster[2])
    assert cluster[2].log.base == (0 if is_installing else 1)
