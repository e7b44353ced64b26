"""Load that storage cannot take slows its writers. A seeded model of the engine runs in virtual time."""

import random

import pytest
from tests.support.memory_client import Client
from tests.support.memory_cluster import MILLISECOND_NS, Cluster

from comity.node.control.disk_stalls import DiskWork
from comity.node.runtime.config import NodeLimits
from comity.store.engines.compaction import LEVEL_ZERO_FILES, MAX_LEVEL_ZERO_FILES, pressure_of

pytestmark = pytest.mark.slow

OK, STEP_MS, MB = b"+OK\r\n", 20, 1 << 20
VALUE, PIPELINE = bytes(20_000), 5
BOUNDS = NodeLimits(flush_bytes=MB // 2, unflushed_bytes=4 * MB, log_bytes=8 * MB, segment_bytes=2 * MB)


class Storage:
    """Each flush adds a file to level 0. A compaction takes all its files, and frees them when it ends."""

    def __init__(self, rng, compaction_s=0.0, flush_s_per_mb=0.0):
        self.rng, self.compaction_s, self.flush_s_per_mb = rng, compaction_s, flush_s_per_mb
        self.files = self.peak_files = self.compacting = self.compacted_ms = self.flushed_ms = 0
        self.job = None

    def pressure(self):
        return pressure_of(self.files, MAX_LEVEL_ZERO_FILES)

    def wait_for_compaction(self):
        return False  # `SlowCluster` holds the job instead.

    def advance(self, now_ms):
        self.peak_files = max(self.peak_files, self.files)
        if self.compacting and now_ms >= self.compacted_ms:
            self.files, self.compacting = self.files - self.compacting, 0
        if not self.compacting and self.files >= LEVEL_ZERO_FILES:
            self.compacting = self.files
            self.compacted_ms = now_ms + 1000 * self.compaction_s * self.rng.uniform(0.5, 1.5)


class SlowCluster(Cluster):
    def __init__(self, count, seed=0):
        self.storage = {node: Storage(random.Random(seed)) for node in range(1, count + 1)}
        self.is_loaded, self.longest_read_ms, self.longest_gap_ms, self.errors = False, 0, 0, set()
        super().__init__(count, bounds=BOUNDS)
        for node, host in self.hosts.items():
            host.jobs.pacer.attach_tables(self.storage[node])
        self.leader = self.elect()
        self.run(2000)

    def turned(self, node, turn):
        if self.is_loaded and turn.jobs and turn.jobs[0].kind in ("flush", "sync"):
            storage, size = self.storage[node], self.hosts[node].jobs._flushing_bytes
            storage.job = turn.jobs.pop()
            storage.flushed_ms = self.wall_ms + 1000 * storage.flush_s_per_mb * size / MB

    def step(self):
        self.run(STEP_MS)
        for node, storage in self.storage.items():
            storage.advance(self.wall_ms)
            if storage.job and self.wall_ms >= storage.flushed_ms and storage.files <= MAX_LEVEL_ZERO_FILES:
                job, storage.job, storage.files = storage.job, None, storage.files + 1
                self.hosts[node].set_time(self.now_ns, self.wall_ms)
                self._run(self.hosts[node], job)
                self.turn(node)

    def load(self, seconds, nodes, writers=4, prefix="", value=VALUE):
        """Run pipelining writers, and a reader at each node. Return the bytes that were written."""
        self.is_loaded, written, acknowledged_ms = True, 0, self.wall_ms
        awaited = {(node, self.connect(node)): 0 for node in nodes for _ in range(writers)}
        asked_ms = {(node, self.connect(node)): 0 for node in self.hosts}
        for step in range(seconds * 1000 // STEP_MS):
            for client in list(awaited):
                replies = self.received(*client).splitlines(keepends=True)
                self.errors.update(set(replies) - {OK})
                awaited[client] -= len(replies)
                written += len(replies) * len(value)
                acknowledged_ms = self.wall_ms if replies else acknowledged_ms
                if not awaited[client]:
                    awaited[client] = PIPELINE
                    keys = (f"{prefix}{(step * PIPELINE + each) % 400}" for each in range(PIPELINE))
                    self.send(*client, *(("SET", key, value) for key in keys))
            for client, since_ms in asked_ms.items():
                if reply := self.received(*client):
                    self.errors.update({reply} - {b"$-1\r\n"})
                elif since_ms:
                    self.longest_read_ms = max(self.longest_read_ms, self.wall_ms - since_ms)
                    continue
                asked_ms[client] = 0
                if step % 10 == 0:
                    asked_ms[client] = self.wall_ms
                    self.send(*client, ("GET", f"{prefix}absent"))
            self.longest_gap_ms = max(self.longest_gap_ms, self.wall_ms - acknowledged_ms)
            self.step()
        return written

    def assert_smooth(self):
        assert not self.errors
        assert max(storage.peak_files for storage in self.storage.values()) <= MAX_LEVEL_ZERO_FILES
        assert self.longest_read_ms < 200
        assert self.longest_gap_ms < 2500
        assert not [note for note in self.notes if note[1] in ("storage stalled", "keyspace has no leader")]


@pytest.mark.parametrize(("seed", "writers"), [(0, 1), (1, 60)])
def test_slow_compactions_slow_the_writers_of_a_single_node(seed, writers):
    cluster = SlowCluster(1, seed)
    cluster.storage[1].compaction_s = 15
    assert cluster.load(90, [1], writers) > 35 * MB
    cluster.assert_smooth()


def test_slow_flushes_slow_the_writers_to_their_rate():
    cluster = SlowCluster(1)
    cluster.storage[1].flush_s_per_mb = 3
    cluster.load(20, [1], writers=1)  # The first slow flush comes without warning.
    cluster.longest_read_ms = cluster.longest_gap_ms = 0
    cluster.notes.clear()
    assert cluster.load(60, [1]) > 0.8 * 60 * MB / 3
    cluster.assert_smooth()


@pytest.mark.parametrize("slow", ["leader", "follower"])
def test_slow_replica_slows_the_writers_at_other_nodes(slow):
    cluster = SlowCluster(3)
    follower, other = set(cluster.hosts) - {cluster.leader}
    cluster.storage[cluster.leader if slow == "leader" else follower].compaction_s = 6
    assert cluster.load(30, [other]) > 25 * MB
    cluster.assert_smooth()


def test_follower_that_is_far_behind_does_not_slow_the_others():
    cluster = SlowCluster(3)
    follower = cluster.leader % 3 + 1
    cluster.storage[follower].compaction_s = 1000
    cluster.load(25, [cluster.leader], writers=1)
    assert cluster.load(3, [cluster.leader], writers=1) > 10 * MB
    assert not cluster.errors


@pytest.mark.ci_cases("gossip", "chain")
@pytest.mark.parametrize("mode", ["quorum", "paxos", "gossip", "chain"])
def test_slow_compactions_slow_the_writers_in_other_modes(mode):
    cluster = SlowCluster(3)
    assert (
        cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 3), within_ms=3000) == OK
    )
    cluster.run(1000)
    cluster.storage[2].compaction_s = 2  # It can just take `MIN_FOLLOWER_RATE`.
    assert cluster.load(10, [1], writers=3, prefix="k:") > 15 * MB
    cluster.assert_smooth()


def test_writers_regain_their_speed_and_the_timer_ends():
    cluster = SlowCluster(1)
    cluster.storage[1].compaction_s = 10
    cluster.load(8, [1])
    assert cluster.hosts[1].jobs.pacer.is_active
    cluster.storage[1].compaction_s = 0
    for _ in range(60_000 // STEP_MS):
        cluster.step()
    assert not cluster.hosts[1].jobs.pacer.is_active
    assert cluster.load(1, [1], writers=1) > 4 * MB


def test_values_that_outrun_the_slowest_pace_wait_without_errors():
    cluster = SlowCluster(1)
    cluster.storage[1].compaction_s = 60
    cluster.load(90, [1], value=bytes(MB))
    assert cluster.storage[1].peak_files > MAX_LEVEL_ZERO_FILES
    assert not cluster.errors


def test_hung_flush_is_reported_and_ends_the_waiting():
    cluster = SlowCluster(1)
    cluster.storage[1].flush_s_per_mb, host = 1000, cluster.hosts[1]
    run = cluster.run

    def run_with_watchdog(milliseconds):
        run(milliseconds)
        if (age_ns := cluster.now_ns - began_ns) >= BOUNDS.stall_ns:
            host.set_time(cluster.now_ns, cluster.wall_ms)
            host.stalls.on_ages({DiskWork.ENGINE: age_ns})

    cluster.run, began_ns = run_with_watchdog, cluster.now_ns + 100 * MILLISECOND_NS
    cluster.load(15, [1])
    assert host.stalls.current.blocks_writes
    assert not host.health()[0]
    assert cluster.errors
    assert not [error for error in cluster.errors if b"quorum" in error]


def paced_shards():
    """Return a cluster with a sharded keyspace `k`, whose level 0 stays full."""
    cluster = SlowCluster(3)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "SHARDS", 8), within_ms=3000) == OK
    cluster.run(1500)
    for node, host in cluster.hosts.items():
        cluster.storage[node].files = MAX_LEVEL_ZERO_FILES
        host.jobs.pacer.on_flush_begin()
        host.jobs.pacer.on_flush_end()
    cluster.run(300)
    return cluster


def test_transactions_across_shards_hold_no_locks_behind_a_paced_load():
    cluster = paced_shards()
    loader, writer, reader = Client(cluster, 1), Client(cluster, 1), Client(cluster, 2)
    for number in range(24):
        Client(cluster, 1).send(["SET", f"k:{number}", bytes(100_000)])
    loader.send(["SET", "k:last", bytes(100_000)])
    cluster.run(100)
    for number in range(5):
        assert writer.pipeline(f"MSET k:a {number} k:b x k:c x k:d x", within_ms=500) == [b"OK"]
        assert reader.pipeline("MGET k:a k:b", within_ms=500) == [[b"%d" % number, b"x"]]
    assert loader.receive(0) == []
    assert loader.receive(within_ms=30_000) == [b"OK"]


def test_load_of_transactions_across_shards_is_paced():
    cluster = paced_shards()
    writer, began_ms = Client(cluster, 1), cluster.wall_ms
    for _ in range(20):
        assert writer(["MSET", *(word for key in "abcd" for word in (f"k:{key}", bytes(5000)))]) == b"OK"
    assert cluster.wall_ms - began_ms > 2000
