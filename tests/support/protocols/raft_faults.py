"""Randomized fault runs of a Raft group."""

from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, Packet

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.messages import PreVoteReply, RequestPreVote, RequestVote
from comity.replica import (
    AddMember,
    Member,
    Members,
    PromoteMember,
    RemoveMember,
    ReplaceMembers,
    SeededRng,
    TransferLeadership,
)

STEPS = 700


def options_of(stream: SeededRng) -> RaftOptions:
    return RaftOptions(
        pre_vote=stream.chance(0.8),
        check_quorum=True,
        lease_reads=stream.chance(0.4),
        eager_commit=stream.chance(0.7),
        max_append_bytes=stream.pick([100, 300, 100_000]),
        max_inflight_bytes=stream.pick([100_000, 1_000_000]),
        max_inflight_messages=stream.pick([1, 2, 64]),
        keep_log_bytes=stream.pick([1, 300]),
        max_log_bytes=stream.pick([300, 1000, 1 << 20]),
        max_uncommitted_bytes=stream.pick([500, 1 << 20]),
    )


class FaultRun:
    """A randomized run in which the seed chooses each next action."""

    def __init__(self, seed: int) -> None:
        self.stream = SeededRng(seed, "storm")
        stream = self.stream
        size = stream.pick([1, 2, 3, 3, 3, 4, 5])
        self.cluster = Cluster(size, options=options_of(stream), seed=seed)
        self.size = size
        self.lossy = stream.chance(0.7)
        self.reordering = stream.chance(0.6)
        self.crashing = stream.chance(0.7)
        self.calm = stream.chance(0.6)
        self.changing = stream.chance(0.5)
        self.proposals = 0
        weights = {
            self.deliver: 45,
            self.sync: 20,
            self.time_passes: 8,
            self.propose: 8,
            self.read: 6,
            self.snapshots: 3,
            self.flush: 2,
            self.lose_peer: 2,
            self.crash_or_restart: 2,
            self.cut_or_heal: 1,
            self.administer: 2,
        }
        self.actions = [
            action
            for action, weight in weights.items()
            for _ in range(max(1, weight * stream.pick([1, 2, 2, 2, 6]) // 2))
        ]
        self.spares = [size + 1, size + 2] if self.changing else []
        for spare in self.spares:
            initial_members = stream.pick([Members(voters=()), self.cluster.members])
            self.cluster.add(spare, members=initial_members)

    def any_node(self) -> int:
        return self.stream.pick(sorted(self.cluster.nodes))

    def any_up(self) -> int:
        up = [number for number, node in sorted(self.cluster.nodes.items()) if node.alive]
        return self.stream.pick(up) if up else 0

    def step(self) -> None:
        self.stream.pick(self.actions)()

    def sync(self) -> None:
        number = self.any_up()
        if number and self.cluster.nodes[number].disk.unsynced:
            count = len(self.cluster.nodes[number].disk.unsynced)
            self.cluster.sync(number, self.stream.between(1, count))

    def propose(self) -> None:
        self.proposals += 1
        number = self.cluster.leader() if self.stream.chance(0.8) else self.any_up()
        if number:
            self.cluster.propose(number, f"{self.proposals}".encode())

    def read(self) -> None:
        if number := self.any_up():
            self.cluster.read(number)

    def snapshots(self) -> None:
        if number := self.any_up():
            self.cluster.serve_snapshots(number)

    def flush(self) -> None:
        if number := self.any_up():
            self.cluster.flush(number, compact=self.stream.chance(0.8))

    def lose_peer(self) -> None:
        if number := self.any_up():
            peer = self.cluster[number].leader if self.stream.chance(0.8) else self.any_node()
            self.cluster[number].peer_lost(self.cluster.now_ns, peer)
            self.cluster.turn(number)

    def deliver(self) -> None:
        for _ in range(self.stream.between(1, 4)):
            if self.cluster.network:
                self.deliver_one()

    def deliver_one(self) -> None:
        cluster, stream = self.cluster, self.stream
        network = cluster.network
        position = stream.below(min(len(network), 12)) if self.reordering else 0
        packet = network.pop(position)
        if self.lossy and stream.chance(0.1):
            return
        if self.lossy and stream.chance(0.05):
            network.append(Packet(packet.sender, packet.receiver, packet.message))
        request = packet.message
        is_unwanted = cluster.leader() == packet.receiver and (
            isinstance(request, RequestPreVote) or (isinstance(request, RequestVote) and not request.transfer)
        )
        earlier = len(network)
        cluster.deliver(packet)
        if is_unwanted:
            assert cluster.leader() == packet.receiver, "a vote request deposed a leader"
            replies = [each.message for each in network[earlier:] if isinstance(each.message, PreVoteReply)]
            assert not any(reply.granted for reply in replies), "a leader granted a pre-vote"

    def time_passes(self) -> None:
        cluster, stream = self.cluster, self.stream
        up = [number for number, node in cluster.nodes.items() if node.alive]
        if not up:
            return
        if not self.calm and stream.chance(0.3):
            number = stream.pick(up)  # The other nodes' timers do not fire meanwhile.
            cluster.now_ns = max(cluster.now_ns, cluster[number].deadline_ns)
        elif stream.chance(0.5):
            number = min(up, key=lambda number: cluster[number].deadline_ns)
            cluster.now_ns = max(cluster.now_ns, cluster[number].deadline_ns)
        else:
            number = stream.pick(up)
            cluster.now_ns += stream.below(30 * MS)
        cluster.wake(number)

    def crash_or_restart(self) -> None:
        cluster, stream = self.cluster, self.stream
        number = self.any_node()
        if self.crashing and cluster.leader() and stream.chance(0.3):
            number = cluster.leader()
        node = cluster.nodes[number]
        if not node.alive:
            cluster.restart(number)
        elif self.crashing:
            cluster.crash(number, keep=stream.below(len(node.disk.unsynced) + 1))

    def cut_or_heal(self) -> None:
        cluster, stream = self.cluster, self.stream
        if cluster.cut or not self.lossy:
            cluster.heal()
            return
        pairs = [
            (one, other) for one in sorted(cluster.nodes) for other in sorted(cluster.nodes) if one != other
        ]
        cluster.cut = {pair for pair in pairs if stream.chance(0.3)}  # one-way cuts too

    def administer(self) -> None:
        cluster, stream = self.cluster, self.stream
        leader = cluster.leader() if stream.chance(0.9) else self.any_up()
        if not leader:
            return
        node = self.any_node()
        operation = stream.pick(
            [
                AddMember(Member(node, f"host{node}:7101", f"host{node}:7001")),
                PromoteMember(node),
                PromoteMember(node),
                RemoveMember(node),
                ReplaceMembers(tuple(sorted({self.any_node(), self.any_node(), self.any_node()}))),
                TransferLeadership(stream.pick([0, node])),
            ]
        )
        if not self.changing:
            operation = TransferLeadership(stream.pick([0, node]))
        cluster.administer(leader, operation)

    def recover(self) -> None:
        """End all faults and assert that the voters elect a leader and converge."""
        cluster = self.cluster
        cluster.heal()
        for number, node in sorted(cluster.nodes.items()):
            if not node.alive:
                cluster.restart(number)
        assert cluster.run_until_leader(20_000 * MS), "no leader was elected"
        cluster.run(5_000 * MS)
        leader = cluster.leader()
        assert leader, "the leader was lost again without cause"
        before = cluster[leader].log.commit
        cluster.propose(leader, b"the last")
        cluster.run(3_000 * MS)
        core = cluster[leader]
        assert cluster.leader() == leader
        assert core.log.commit == core.log.last > before
        for number in core.members.everyone():
            assert cluster[number].log.commit == core.log.commit, f"node {number} did not catch up"
            assert cluster.nodes[number].disk.state.commands == cluster.nodes[leader].disk.state.commands
            request = cluster.read(number)
            cluster.run(1_000 * MS)
            assert cluster.outcome(number, request) is not None
        cluster.check()


def random_faults(seed: int) -> None:
    """Run random actions for one seed, then check safety and recovery."""
    fault_run = FaultRun(seed)
    for _ in range(STEPS):
        fault_run.step()
    fault_run.cluster.check()
    fault_run.recover()
