"""The fast path gives the same replies, messages, WAL bytes and state as turns do."""

import random
from collections import Counter, defaultdict, deque
from functools import partial

import msgspec
import pytest
from tests.support.memory_cluster import MILLISECOND_NS, Cluster, encode

from comity.node import KeyspaceConfig, NodeLimits
from comity.node.fast_path import CollectedOutput
from comity.node.fast_path.follower import Follower
from comity.node.fast_path.leader import Leader
from comity.node.runtime.messages import KIND_CORE, KIND_FORWARD
from comity.store.state_machine import StateMachine

COMMANDS = (
    *["SET {} value", "GET {}"] * 5,
    *("INCR {}", "DEL {}", "SET {} 1 EX 100", "LPUSH {}l a b", "RPOP {}l", "SPOP {}s", "SADD {}s a b c d"),
    *(
        "HSET {}h f v",
        "HGETALL {}h",
        "ZADD {}z 1 a",
        "XADD {}x * f v",
        "SET {} COMITY.SEAL",
        "LPOP {}",
        "PING",
    ),
)


class Interleaved(Cluster):
    """A cluster whose frames and WAL writes stay pending until a seeded schedule picks them."""

    def __init__(self, count, keyspaces, options, is_fast, writes_at_once=False):
        self.options, self.is_fast, self.writes_at_once = options, is_fast, writes_at_once
        self.pending = defaultdict(deque)
        """The events on their way to a node, by (node, source). Source 0 is the node's disk."""
        self.sent = defaultdict(list)
        super().__init__(count, keyspaces, NodeLimits(segment_bytes=8 << 10, flush_bytes=8 << 10))
        self.outputs = {node: CollectedOutput(partial(self.write_now, node)) for node in self.hosts}
        for node, output in self.outputs.items():
            self.hosts[node].fast_path.connect(output.functions)

    def write_now(self, node, sequence, frame):
        if not self.writes_at_once:
            return None
        self.sent[node, 0].append(frame)
        return 0

    def configured(self, config):
        keyspaces = tuple(KeyspaceConfig(name=each.name, options=self.options) for each in config.keyspaces)
        return msgspec.structs.replace(config, keyspaces=keyspaces)

    def handle(self, node, general, fast, *arguments):
        """Pass an event to a node as an I/O driver does, and run the turns that it needs."""
        host = self.hosts[node]
        host.set_time(self.now_ns, self.wall_ms, self.is_fast)
        (fast if self.is_fast else general)(*arguments)
        self.perform(node, self.outputs[node].take())
        while (not host.context.on_fast_path and host.has_work()) or (
            host.deadline_ns <= self.now_ns and host.on_timer()
        ):
            self.perform(node, host.turn())
        host.check()
        if self.writes_at_once and (writes := self.pending[node, 0]):
            self.handle(node, host.on_wal_written, host.fast_path.on_wal_written, writes.popleft())

    def perform(self, node, turn):
        for connection, data in turn.replies:
            self.replies[node, connection] = self.replies.get((node, connection), b"") + data
        if turn.wal_write is not None:
            self.sent[node, 0].append(turn.wal_write.data)
            self.pending[node, 0].append(turn.wal_write.sequence)
        for job in turn.jobs:
            self.hosts[node].set_time(self.now_ns, self.wall_ms)
            self._run(self.hosts[node], job)
        for peer, envelopes in turn.frames:
            self.pending[peer, node] += envelopes
            self.sent[node, peer] += [each for each in envelopes if each[1] in (KIND_CORE, KIND_FORWARD)]

    def deliver_one(self, rng):
        waiting = sorted(key for key, events in self.pending.items() if events)
        if waiting:
            node, source = rng.choice(waiting)
            host, event = self.hosts[node], self.pending[node, source].popleft()
            if source:
                self.handle(node, host.peer_input.on_frame, host.fast_path.on_frame, source, [event])
            else:
                self.handle(node, host.on_wal_written, host.fast_path.on_wal_written, event)

    def submit(self, node, chunks):
        host = self.hosts[node]

        def fast(chunks):
            host.client_input.on_chunks(chunks)
            host.fast_path.after_client_input()

        self.handle(node, host.client_input.on_chunks, fast, chunks)

    def tick(self):
        self.now_ns += MILLISECOND_NS
        self.wall_ms += 1
        for node, host in self.hosts.items():

            def fire(host=host):
                host.on_timer()

            if host.deadline_ns <= self.now_ns:
                self.handle(node, fire, fire)


def observe(seed, count, keyspaces, options, writes_at_once, is_fast):
    """Run a random workload, and return everything that clients, peers, disks and operators can see."""
    rng = random.Random(seed)
    cluster = Interleaved(count, keyspaces, options, is_fast, writes_at_once)
    leader = cluster.elect()
    cluster.run(200)
    nodes = [leader] * 4 + [leader % count + 1]
    clients = [(node, cluster.connect(node)) for node in nodes]
    cluster.send(*clients[0], ("HELLO", 3))
    keys = [f"{name}:k{number}" for name in keyspaces for number in (0, 1)]
    for round_number in range(350):
        if round_number < 300:
            node, _ = rng.choice(clients)
            connections = cluster.hosts[node].clients.connections
            idle = [each for at, each in clients if at == node and not connections[each].outstanding]
            data = encode(rng.choice(COMMANDS).format(rng.choice(keys)).split())
            chosen = rng.sample(idle, min(len(idle), rng.choice((1, 1, 1, 3))))
            cluster.submit(node, dict.fromkeys(chosen, data * rng.choice((1,) * 9 + (3,))))
        for _ in range(rng.choice((2, 4 * count, 8 * count))):
            cluster.deliver_one(rng)
        cluster.tick()
    seen = {"replies": cluster.replies, **cluster.sent}
    for node, host in cluster.hosts.items():
        host.router.apply_postponed()
        metrics = host.metrics
        seen[node] = (
            [(group.status(), group.digest()) for group in host.router.replicas.values()],
            metrics.counters(),
            {name: histogram.buckets for name, histogram in metrics.latency.items()},
        )
    return seen


@pytest.mark.parametrize(
    ("seed", "count", "keyspaces", "options"),
    [
        (1, 3, ("default",), {"eager_commit": False}),
        (2, 3, ("default", "other"), {"eager_commit": False}),
        (3, 5, ("default",), {}),
        (4, 3, ("default",), {"eager_commit": False, "lease_reads": True}),
        (5, 1, ("default",), {"eager_commit": False}),
    ],
)
@pytest.mark.parametrize("writes_at_once", [False, True])
def test_random_workload_looks_the_same_on_both_paths(
    monkeypatch, seed, count, keyspaces, options, writes_at_once
):
    expected = observe(seed, count, keyspaces, options, writes_at_once, is_fast=False)
    calls = Counter()

    def count_calls(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: (calls.update([name]), original(*args))[1])

    for owner, name in ((Leader, "_append"), (Leader, "complete_reads"), (StateMachine, "apply_ordinary")):
        count_calls(owner, name)
    if writes_at_once:
        count_calls(Interleaved, "write_now")
    else:
        count_calls(Follower if count > 1 else Leader, "on_wal_written")
    seen = observe(seed, count, keyspaces, options, writes_at_once, is_fast=True)
    assert len(calls) == 4
    assert min(calls.values()) > 15
    for key, value in expected.items():
        assert seen[key] == value, key


@pytest.mark.parametrize("at_follower", [False, True])
def test_client_that_blocks_during_a_step_is_woken_by_the_next_write(at_follower):
    rng, cluster = random.Random(0), Interleaved(3, ("default",), {"eager_commit": False}, is_fast=True)
    leader = cluster.elect()
    cluster.run(200)
    node = leader % 3 + 1 if at_follower else leader
    waiter, writer = cluster.connect(node), cluster.connect(node)
    for client, command in ((writer, "SET k v"), (waiter, "BLPOP q 0"), (writer, "LPUSH q x")):
        cluster.submit(node, {client: encode(command.split())})
        while any(cluster.pending.values()):
            cluster.deliver_one(rng)
    assert cluster.received(node, waiter) == encode(("q", "x"))


def test_close_writes_go_first_to_the_faster_follower_and_a_late_acknowledgement_needs_no_turn(monkeypatch):
    rng, delayed = random.Random(0), []
    monkeypatch.setattr(CollectedOutput, "_send_within", lambda _, *message: delayed.append(message))
    cluster = Interleaved(3, ("default",), {"eager_commit": False}, is_fast=True, writes_at_once=True)
    leader = cluster.elect()
    cluster.run(200)
    host, client = cluster.hosts[leader], cluster.connect(leader)

    def settle():
        while any(cluster.pending.values()):
            cluster.deliver_one(rng)

    def submit():
        cluster.now_ns += 1000
        cluster.submit(leader, {client: encode(("SET", "k", "v"))})

    def write():
        submit()
        settle()
        return cluster.received(leader, client)

    def release():
        (peer,) = {peer for peer, _, _ in delayed}
        follower, envelopes = cluster.hosts[peer], [envelope for _, envelope, _ in delayed]
        delayed.clear()
        cluster.handle(peer, None, follower.fast_path.on_frame, leader, envelopes)
        settle()
        return peer

    assert [write() for _ in range(4)] == [b"+OK\r\n"] * 4
    assert [delay_ns for _, _, delay_ns in delayed] == [2 * MILLISECOND_NS - 1000] * 3
    spare = release()
    assert host.context.on_fast_path
    assert host.default.core.followers.progress[spare].match == host.default.core.log.last

    slow = 6 - leader - spare
    submit()
    cluster.pending[slow, leader].clear()
    assert release() == spare
    assert cluster.received(leader, client) == b"+OK\r\n"
    submit()
    assert [peer for peer, _, _ in delayed] == [slow]
