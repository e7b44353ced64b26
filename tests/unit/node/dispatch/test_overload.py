"""An overloaded cluster makes clients wait in turn, and only a shard that has stopped answers with errors."""

from collections import defaultdict, deque

import pytest
from tests.support.memory_cluster import MILLISECOND_NS, Cluster, encode

from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.turn import Turn

pytestmark = pytest.mark.slow

DEADLINE_MS = 1000
STEP_MS = 5
SET = ("SET", "k:a", "v" * 40)
SCRIPT = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "k:n")
PIPELINES = {
    "writes": [SET],
    "mixed": [("GET", "k:a"), SET, ("PING",)],
    "once": [("CLIENT", "ONCE", "id", 1, *SET)],
    "scripts": [SCRIPT],
    "multi": [("MULTI",), SET, ("EXEC",)],
    "cross-shard": [("MSET", "k:a", 1, "b", 2)],
}


class SlowCluster(Cluster):
    """Four nodes, three of which hold keyspace `k`. Once it exists, links have a delay and a bandwidth."""

    def __init__(self, mode: str = "raft", batch: int = 8, delay_ms: int = 10, byte_ns: int = 0) -> None:
        self.delay_ns, self.byte_ns = 0, byte_ns
        self.links = defaultdict(deque)
        self.free_ns = defaultdict(int)
        bounds = NodeLimits(request_deadline_ns=DEADLINE_MS * MILLISECOND_NS, batch_commands=batch)
        super().__init__(4, bounds=bounds)
        self.elect()
        create = ("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 3)
        assert self.call(1, create, within_ms=3000) == b"+OK\r\n"
        self.run(3000)
        self.delay_ns = delay_ms * MILLISECOND_NS

    def node_that_is(self, role: str) -> int:
        roles = {}
        for node, host in self.hosts.items():
            group = host.router.by_name[b"k"]
            is_proxy = isinstance(group, GroupProxy)
            roles[
                "gateway" if is_proxy else "leader" if group.has_log and group.is_leader else "follower"
            ] = node
        return roles[role]

    def turned(self, node: int, turn: Turn) -> None:
        if self.delay_ns:
            for peer, envelopes in turn.frames:
                link, size = (node, peer), sum(len(body) for _, _, body in envelopes)
                self.free_ns[link] = max(self.free_ns[link], self.now_ns) + size * self.byte_ns
                self.links[link].append((self.free_ns[link] + self.delay_ns, envelopes))
            turn.frames = []

    def step(self) -> None:
        self.run(STEP_MS)
        for (node, peer), frames in list(self.links.items()):
            while frames and frames[0][0] <= self.now_ns and (node, peer) not in self.cut:
                self.hosts[peer].set_time(self.now_ns, self.wall_ms)
                self.hosts[peer].peer_input.on_frame(node, frames.popleft()[1])
                self.turn(peer)

    def begin(self, node: int, commands: list, clients: int = 1) -> list[int]:
        numbers = [self.connect(node) for _ in range(clients)]
        for number in numbers:
            self.send(node, number, *commands)
        return numbers

    def finish(self, node: int, numbers: list[int], count: int) -> tuple[int, set[bytes]]:
        """Wait for `count` replies to each client. Return the milliseconds taken, and the error codes."""
        connections, took_ms = self.hosts[node].clients.connections, 0
        while any(connections[number].answered_commands < count for number in numbers):
            self.step()
            took_ms += STEP_MS
            assert took_ms < 30 * DEADLINE_MS
        lines = b"".join(self.received(node, number) for number in numbers).split(b"\r\n")
        return took_ms, {line.split()[0] for line in lines if line[:1] == b"-"}

    def load(self, node: int, commands: list, clients: int = 1) -> tuple[int, set[bytes]]:
        return self.finish(node, self.begin(node, commands, clients), len(commands))


@pytest.mark.soak_combinations
@pytest.mark.parametrize("role", ["leader", "follower", "gateway"])
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_burst_of_pipelines_outlasts_the_deadline_without_errors(mode: str, role: str) -> None:
    cluster = SlowCluster(mode)
    took_ms, errors = cluster.load(cluster.node_that_is(role), [SET] * 170, clients=10)
    assert not errors
    assert took_ms > 1.5 * DEADLINE_MS


@pytest.mark.soak_combinations
@pytest.mark.parametrize("mode", ["paxos", "quorum"])
@pytest.mark.parametrize("role", ["follower", "gateway"])
def test_leaderless_pipeline_outlasts_the_deadline_without_errors(mode: str, role: str) -> None:
    cluster = SlowCluster(mode, batch=1024)
    took_ms, errors = cluster.load(
        cluster.node_that_is(role),
        [("COMITY.CONSISTENCY", "session"), *[("SET", f"k:{n}", 1) for n in range(100)]],
    )
    assert not errors
    assert took_ms > 1.5 * DEADLINE_MS


@pytest.mark.soak_combinations
@pytest.mark.parametrize("role", ["leader", "gateway"])
@pytest.mark.parametrize("kind", PIPELINES)
def test_request_waits_behind_many_single_commands(kind: str, role: str) -> None:
    cluster = SlowCluster(batch=1, delay_ms=20)
    leader = cluster.node_that_is("leader")
    others = cluster.begin(leader, [SET], clients=120)
    assert not cluster.load(cluster.node_that_is(role), PIPELINES[kind], clients=3)[1]
    assert not cluster.finish(leader, others, 1)[1]


@pytest.mark.soak_combinations
@pytest.mark.parametrize("role", ["leader", "follower", "gateway"])
@pytest.mark.parametrize("kind", PIPELINES)
def test_stalled_shard_answers_whole_pipelines_within_the_deadline(kind: str, role: str) -> None:
    cluster = SlowCluster()
    node = cluster.node_that_is(role)
    cluster.cut = {(a, b) for a in cluster.hosts for b in cluster.hosts}
    took_ms, errors = cluster.load(node, PIPELINES[kind] * 50, clients=6)
    assert errors & {b"-CLUSTERDOWN", b"-INDETERMINATE"}
    assert DEADLINE_MS <= took_ms < 1.5 * DEADLINE_MS


def test_lost_write_times_out_while_other_writes_are_applied() -> None:
    cluster = SlowCluster(delay_ms=60)
    leader, follower = cluster.node_that_is("leader"), cluster.node_that_is("follower")
    cluster.begin(leader, [SET] * 1000)
    cluster.cut = {(follower, leader)}
    took_ms, errors = cluster.load(follower, [SET])
    assert errors == {b"-INDETERMINATE"}
    assert took_ms < 1.5 * DEADLINE_MS


def test_light_client_stays_quick_and_heavy_ones_share_a_narrow_link() -> None:
    cluster = SlowCluster(batch=128, delay_ms=1, byte_ns=20_000)
    node = cluster.node_that_is("leader")
    heavy = cluster.begin(node, [SET] * 2000, clients=8)
    cluster.finish(node, heavy, 100)
    connections = [cluster.hosts[node].clients.connections[number] for number in heavy]
    before = [each.answered_commands for each in connections]
    assert max(cluster.load(node, [SET])[0] for _ in range(8)) < 300  # The backlog takes over 10 s.
    gains = [each.answered_commands - count for each, count in zip(connections, before, strict=True)]
    assert max(gains) < 2 * min(gains)


def test_waiting_pipelines_stay_unparsed_and_run_in_order() -> None:
    cluster = SlowCluster(batch=256, delay_ms=1)
    node = cluster.node_that_is("leader")
    cluster.begin(node, [SET] * 100, clients=80)
    (last,) = cluster.begin(node, [("INCR", "k:n")] * 3000)
    connection = cluster.hosts[node].clients.connections[last]
    assert connection.input.paused
    assert len(connection.queue) < 500
    while connection.outstanding or connection.queue or connection.input.unparsed:
        cluster.step()
    assert cluster.received(node, last) == b"".join(b":%d\r\n" % n for n in range(1, 3001))
    assert not connection.input.paused


def test_disconnected_clients_leave_their_room_to_others() -> None:
    cluster = SlowCluster()
    node = cluster.node_that_is("leader")
    *gone, last = cluster.begin(node, [SET] * 50, clients=6)
    for number in gone:
        cluster.hosts[node].client_input.on_disconnect(number)
    assert not cluster.finish(node, [last], 50)[1]


def test_long_round_trip_keeps_batches_full() -> None:
    cluster = SlowCluster(batch=64, delay_ms=100)
    node = cluster.node_that_is("leader")
    cluster.load(node, [SET] * 1000)  # The nodes have not measured the new round trip.
    took_ms, errors = cluster.load(node, [SET] * (20 * 2 * 64))
    assert not errors
    assert took_ms <= 22 * 200


@pytest.mark.soak_after_first
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_costly_reads_leave_turns_to_a_light_client(level: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SlowCluster(batch=1024, delay_ms=1)
    node = cluster.node_that_is("leader")
    host, executed = cluster.hosts[node], []
    machine = host.router.by_name[b"k"].machine
    read = machine.try_read

    def counting_read(commands, *args):
        executed.extend(commands)
        return read(commands, *args)

    monkeypatch.setattr(machine, "try_read", counting_read)
    host.context.timeout_extension.read_clock_ns = lambda: cluster.now_ns + len(executed) * 300_000
    heavy = cluster.begin(node, [("COMITY.CONSISTENCY", level), *[("GET", "k:a")] * 2000], clients=2)
    assert not cluster.load(node, [("GET", "k:b")])[1]
    assert executed.index([b"GET", b"k:b"]) < 1000
    assert not cluster.finish(node, heavy, 2001)[1]


def test_busy_event_loop_is_not_taken_for_a_slow_disk() -> None:
    cluster = Cluster(1)
    cluster.elect()
    host, client = cluster.hosts[1], cluster.connect(1)
    for _ in range(10):
        host.client_input.on_data(client, encode(SET))
        write = host.turn().wal_write
        cluster.now_ns += 200 * MILLISECOND_NS
        host.set_time(cluster.now_ns, cluster.wall_ms + cluster.now_ns // MILLISECOND_NS)
        assert host.disk.fsync_ns <= MILLISECOND_NS
        host.disk.on_write_measured(MILLISECOND_NS)
        host.on_wal_written(write.sequence)
        host.turn()
    assert host.disk.fsync_ns == MILLISECOND_NS


def test_confirmed_read_is_served_while_other_reads_fill_every_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SlowCluster()
    node = cluster.node_that_is("leader")
    host = cluster.hosts[node]
    waiting = cluster.begin(node, [("GET", "k:a")])
    turn = host.turn

    def full_turn() -> Turn:
        host.clients.read_bytes = READ_BYTES_PER_TURN
        return turn()

    monkeypatch.setattr(host, "turn", full_turn)
    assert not cluster.finish(node, waiting, 1)[1]
