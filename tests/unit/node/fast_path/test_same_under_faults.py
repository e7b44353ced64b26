"""The fast path does what turns do while frames are lost, repeated and reordered, and leaders change."""

import random
from collections import Counter

import msgspec
import pytest
from tests.support.interleaved_cluster import Interleaved
from tests.support.memory_cluster import MILLISECOND_NS, encode

from comity.node.fast_path.follower import Follower
from comity.node.fast_path.leader import Leader
from comity.node.runtime.flow import link
from comity.node.runtime.messages.core import KIND_CORE
from comity.protocols.raft.messages import CODEC
from comity.replica import AddMember, RemoveMember, TransferLeadership

OPTIONS = {
    "eager_commit": False,
    "heartbeat_ns": 10 * MILLISECOND_NS,
    "retry_ns": 10 * MILLISECOND_NS,
    "campaign_ns": 10 * MILLISECOND_NS,
    "election_ns": 30 * MILLISECOND_NS,
    "election_max_ns": 50 * MILLISECOND_NS,
    "check_quorum": False,
}
COMMANDS = (("INCR", "k"), ("INCR", "k"), ("GET", "k"))
FAULT_CHANCE = 0.02
"""The probability of each fault of a frame."""


class Unreliable(Interleaved):
    """A cluster whose frames suffer seeded faults."""

    def __init__(self, seed, voters, learners, is_fast, writes_at_once):
        super().__init__(voters + learners, ("default",), OPTIONS, is_fast, writes_at_once)
        self.rng = random.Random(seed)
        self.held = set()
        """The nodes whose frames, in both directions, stay pending."""
        leader = self.elect()
        for member in [each for each in self.members if each.node != leader][:learners]:
            for operation in (RemoveMember(member.node), AddMember(member)):
                self.administer(leader, operation)
                self.advance(12)
        members = self.hosts[leader].default.core.members
        assert (len(members.voters), len(members.learners)) == (voters, learners)

    def leader(self):
        cores = [host.default.core for host in self.hosts.values()]
        return max(cores, key=lambda core: (core.leader == core.node, core.term)).node

    def administer(self, node, operation):
        def submit():
            self.hosts[node].set_time(self.now_ns, self.wall_ms)
            self.hosts[node].administer("default", operation, lambda outcome: None)

        self.handle(node, submit, submit)

    def advance(self, milliseconds):
        for _ in range(milliseconds):
            while any(self.pending.values()):
                self.deliver_one(self.rng)
            self.tick()

    def deliver_with_faults(self):
        rng = self.rng
        links = [key for key, events in self.pending.items() if events and self.held.isdisjoint(key)]
        if not links:
            return
        node, source = rng.choice(sorted(links))
        host, events = self.hosts[node], self.pending[node, source]
        if not source:
            self.handle(node, host.on_wal_written, host.fast_path.on_wal_written, events.popleft())
            return
        frame = []
        while events and (not frame or rng.random() < 0.6):
            is_lost, is_repeated, is_overtaken, is_replayed = (rng.random() < FAULT_CHANCE for _ in range(4))
            if is_overtaken:
                events.rotate()
            frame += [events.popleft()] * (is_repeated + (not is_lost))
            if is_replayed and self.sent[source, node]:
                frame.append(rng.choice(self.sent[source, node]))
        if frame and frame[0][1] == KIND_CORE and rng.random() < 4 * FAULT_CHANCE:
            self.receive(node, source, [from_previous_term(frame[0])])
        if frame:
            self.receive(node, source, frame)

    def receive(self, node, source, frame):
        host = self.hosts[node]
        self.handle(node, host.peer_input.on_frame, host.fast_path.on_frame, source, frame)


def from_previous_term(envelope):
    number, kind, body = envelope
    message = CODEC.decode(body)
    return number, kind, CODEC.encode(msgspec.structs.replace(message, term=max(message.term - 1, 0)))


def observe(seed, voters, learners, writes_at_once, is_fast):
    """Run a random workload under faults, and return what clients, peers and disks see after each round."""
    cluster = Unreliable(seed, voters, learners, is_fast, writes_at_once)
    rng, seen = cluster.rng, []
    clients = {node: [cluster.connect(node) for _ in range(2)] for node in cluster.hosts}
    for round_number in range(240):
        leader = cluster.leader()
        if round_number == 60:
            cluster.held = {leader}
        elif round_number in (170, 200):
            cluster.administer(leader, TransferLeadership(0))
        elif round_number == 130:
            cluster.held = set()
        node = leader if rng.random() < 0.7 else rng.choice(sorted(cluster.hosts))
        cluster.submit(node, {rng.choice(clients[node]): encode(rng.choice(COMMANDS))})
        for _ in range(rng.choice((1, 4, 8, 8)) * cluster.count):
            cluster.deliver_with_faults()
        cluster.tick()
        logs = [host.default.core.log for host in cluster.hosts.values()]
        seen.append((dict(cluster.replies), [(log.commit, log.durable, log.last) for log in logs]))
    assert cluster.hosts[cluster.leader()].default.core.term > 2
    return [*seen, *sorted(cluster.sent.items())]


@pytest.mark.slow
@pytest.mark.ci_cases("5-4-0-False", "2-3-1-True")
@pytest.mark.parametrize(
    ("seed", "voters", "learners", "writes_at_once"),
    [(5, 4, 0, False), (2, 3, 1, True), (3, 2, 1, False), (4, 3, 0, False)],
)
def test_workload_under_faults_looks_the_same_on_both_paths(
    monkeypatch, seed, voters, learners, writes_at_once
):
    for name in ("REPLY_NS", "FIRST_PROBE_NS", "MAX_PROBE_NS"):  # As short as the timeouts in `OPTIONS`.
        monkeypatch.setattr(link, name, getattr(link, name) // 20)
    expected = observe(seed, voters, learners, writes_at_once, is_fast=False)
    calls = Counter()

    def count_calls(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: (calls.update([name]), original(*args))[1])

    steps = (
        (Leader, "_commit"),
        (Leader, "complete_reads"),
        (Follower, "apply_queued"),
        (Follower, "_on_append"),
    )
    for owner, name in steps:
        count_calls(owner, name)
    seen = observe(seed, voters, learners, writes_at_once, is_fast=True)
    for position, (ours, theirs) in enumerate(zip(seen, expected, strict=True)):
        assert ours == theirs, position
    assert all(calls[name] >= 3 for _, name in steps), calls
