"""A shard's steps keep Raft's guarantees while messages are lost, repeated and reordered."""

import random

import pytest
from tests.support.interleaved_cluster import Interleaved
from tests.support.memory_cluster import MILLISECOND_NS, encode

from comity.node.host import Host
from comity.node.runtime.messages.core import KIND_CORE
from comity.protocols.raft.messages import CODEC, AppendReply
from comity.replica import AddMember, InvariantBroken, RemoveMember, ReplaceMembers, TransferLeadership
from comity.simulator.mutants import mutant_named

TIMES_MS = {"heartbeat": 10, "retry": 10, "campaign": 10, "election": 30, "election_max": 50}


class Shard(Interleaved):
    """A cluster whose only group counts as a shard."""

    joins_frames = True

    def __init__(self, is_eager=True, is_fast=False, count=3, **options):
        options |= {f"{name}_ns": ms * MILLISECOND_NS for name, ms in TIMES_MS.items()}
        super().__init__(count, ("default",), options | {"eager_commit": is_eager}, is_fast)
        self.elect()
        for host in self.hosts.values():
            host.default.join(host.waves)

    def leader(self):
        cores = [host.default.core for host in self.hosts.values()]
        return max(cores, key=lambda core: (core.leader == core.node, core.term)).node

    def administer(self, operation):
        host = self.hosts[self.leader()]

        def start():
            host.set_time(self.now_ns, self.wall_ms)
            host.administer("default", operation, lambda outcome: None)

        self.handle(host.context.node, start, start)

    def perform(self, node, turn):
        core = self.hosts[node].default.core
        for _, envelopes in turn.frames:
            for message in [CODEC.decode(body) for _, kind, body in envelopes if kind == KIND_CORE]:
                if type(message) is AppendReply and message.term == core.term:
                    assert message.match <= core.log.durable, "not durable"
        copies = sum(host.default.core.log.durable >= core.log.commit for host in self.hosts.values())
        assert copies >= 2, "not durable"
        super().perform(node, turn)

    def drain(self, rng):
        while any(self.pending.values()):
            self.deliver_one(rng)


@pytest.mark.parametrize("origin", [1, 2])
def test_entry_is_replicated_without_collecting_effects(monkeypatch, origin):
    cluster = Shard()
    client = cluster.connect(origin)
    monkeypatch.delattr(Host, "_apply_effects")
    cluster.submit(origin, {client: encode(("INCR", "k"))})
    cluster.drain(random.Random(0))
    assert cluster.received(origin, client) == b":1\r\n"


@pytest.mark.parametrize("name", ["gate-open", "own-ack-before-fsync"])
def test_mutant_of_a_shared_rule_breaks_the_steps(monkeypatch, name):
    cluster, rng = Shard(), random.Random(0)
    leader = cluster.leader()
    client = cluster.connect(leader)
    monkeypatch.delattr(Host, "_apply_effects")
    for replacement in mutant_named(name).replacements:
        monkeypatch.setattr(*replacement)

    def write():
        for _ in range(50):
            cluster.submit(leader, {client: encode(("INCR", "k"))})
            cluster.drain(rng)

    with pytest.raises((AssertionError, InvariantBroken), match="durable"):
        write()


@pytest.mark.slow
@pytest.mark.ci_cases("0", "3")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.usefixtures("state_checks")
def test_each_write_takes_effect_once_under_faults(seed):
    cluster, rng = Shard(is_eager=bool(seed & 1), is_fast=bool(seed & 2)), random.Random(seed)
    clients = [(node, cluster.connect(node)) for node in cluster.hosts for _ in range(3)]
    isolated, writes = 0, 300
    for round_number in range(writes):
        if round_number in (60, 150):
            isolated = 0 if isolated else cluster.leader()
        elif round_number in (200, 240):
            cluster.administer(TransferLeadership(0))
        node, client = rng.choice(clients)
        cluster.submit(node, {client: encode(("INCR", "k"))})
        for _ in range(rng.choice((2, 8, 24))):
            for link, events in cluster.pending.items():
                if link[1] and isolated in link:
                    events.clear()
                elif link[1] and events and rng.random() < 0.02:
                    events.append(rng.choice(events))
                    rng.choice((events.popleft, events.rotate))()
            cluster.deliver_one(rng)
        cluster.tick()
    while sum(data.count(b"\n") for data in cluster.replies.values()) < writes:
        cluster.drain(rng)
        cluster.tick()
    replies = b"".join(cluster.replies.values()).split()
    assert sorted(int(reply[1:]) for reply in replies) == [*range(1, writes + 1)]
    assert cluster.hosts[cluster.leader()].default.core.term > 1


def test_membership_changes_finish_between_writes():
    cluster, rng = Shard(), random.Random(0)
    leader = cluster.leader()
    client, member = cluster.connect(leader), cluster.members[leader % 3]
    for operation in (RemoveMember(member.node), AddMember(member)):
        cluster.submit(leader, {client: encode(("INCR", "k"))})
        cluster.administer(operation)
        cluster.drain(rng)
        assert cluster.hosts[leader].default.core.steady
    assert cluster.hosts[leader].default.core.members.learners == (member.node,)


@pytest.mark.slow
@pytest.mark.ci_cases("1", "2")
@pytest.mark.parametrize("seed", range(4))
def test_reads_are_current_while_leaders_and_members_change(seed):
    cluster, rng = Shard(False, bool(seed & 1), 5, lease_reads=bool(seed & 2)), random.Random(seed)
    clients = {(node, cluster.connect(node)): name for node in cluster.hosts for name in ("GET", "INCR")}
    floors, newest, isolated, reads = {}, 0, (), 0
    for now_ms in range(600):
        if now_ms % 200 == 50:
            isolated = (cluster.leader(), rng.randint(1, 5))
        elif now_ms % 200 == 170:
            isolated = ()
        elif now_ms % 8 == 0:
            voters = tuple(sorted(rng.sample(range(1, 6), rng.choice((3, 4)))))
            members = cluster.hosts[cluster.leader()].default.core.members.everyone()
            absent = [AddMember(each) for each in cluster.members if each.node not in members]
            cluster.administer(rng.choice(absent or [ReplaceMembers(voters)] * 3 + [TransferLeadership(0)]))
        if (client := rng.choice(list(clients))) not in floors:
            floors[client] = newest
            cluster.submit(client[0], {client[1]: encode((clients[client], "k"))})
        for _ in range(rng.choice((4, 16, 32))):
            for (node, source), events in cluster.pending.items():
                if source and (node in isolated) != (source in isolated):
                    events.clear()
            cluster.deliver_one(rng)
        cluster.tick()
        for client in list(cluster.replies):
            floor, reply = floors.pop(client), cluster.received(*client)
            if not reply.startswith(b"-"):
                value = max(0, int(reply.split()[-1].lstrip(b":$")))
                assert value >= floor, "stale"
                newest, reads = max(newest, value), reads + (clients[client] == "GET")
    assert reads > 20
