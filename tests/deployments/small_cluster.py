"""Three nodes in virtual time, with logs of a few kilobytes, and one shard whose data is known."""

import time
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import redis
from tests.deployments.disks import DISK_BYTES, NodeWithDisk, kept_files
from tests.deployments.network import Network, replace_function
from tests.support.waiting import until

from comity.node.groups import backlogs
from comity.server.config import ServerConfig
from comity.store.machine.state_machine import StateMachine

HOSTS = {node: f"127.0.0.{node}" for node in (1, 2, 3)}
URL = "redis://" + ",".join(f"{host}:6379" for host in HOSTS.values())
KEYS, VALUE_BYTES = 200, 2000
KEPT_BYTES = 300_000
BOUNDS = {
    "backlog_bytes": KEPT_BYTES,
    "log_bytes": 32_000,
    "segment_bytes": 16_000,
    "snapshot_chunk_bytes": 16_000,
}
LOG_OPTIONS = {"keep_log_bytes": 1000, "max_log_bytes": 8000}
PATIENCE_S = 60


class SmallCluster:
    """The shard is `default`, or else a keyspace with the replication mode `mode`."""

    def __init__(self, home, random, monkeypatch, mode):
        self.home, self.random, self.mode = home, random, mode
        self.keyspace = "default" if mode == "default" else "k"
        self.network, self.nodes = Network(), {}
        self.data, self.written_bytes = {}, 0
        self.history = []
        """The data after each write, with the time in milliseconds."""
        self.installs = Counter()
        """How many snapshots of the shard each node has installed."""
        self.master_keys = {}
        """The source of the key of each node that encrypts its data."""
        self.network.attach(monkeypatch)
        replace_function(monkeypatch, "shutil.disk_usage", self._disk_usage)
        monkeypatch.setattr(backlogs, "LARGE_SHARD_BYTES", KEPT_BYTES // 2)
        # The engine pauses within a write, where virtual time would enter its node a second time.
        without_pauses = SimpleNamespace(**vars(time) | {"sleep": lambda _: None})
        monkeypatch.setattr("comity.store.engines.rocksdb.time", without_pauses)
        # As with segments of the real size, the log of an idle group must not hold back the WAL.
        monkeypatch.setattr("comity.node.host.COPY_FORWARD_DIVISOR", 4)
        install = StateMachine.install_staged

        def counted_install(machine, *arguments, **options):
            self.installs.update(node for node, each in self.replicas().items() if each.machine is machine)
            return install(machine, *arguments, **options)

        monkeypatch.setattr(StateMachine, "install_staged", counted_install)

    def _disk_usage(self, path):
        owners = [each for each in self.nodes.values() if each.settings.data == path]
        return SimpleNamespace(total=DISK_BYTES, free=owners[0].free_bytes() if owners else DISK_BYTES)

    def directory(self, node):
        return self.home / f"node-{node}"

    def kept_files(self, *nodes):
        """Return the kept segments of these nodes, or else of all that run."""
        return [file for node in nodes or sorted(self.nodes) for file in kept_files(self.directory(node))]

    def set_up(self):
        for node in HOSTS:
            self.start(node)
        if self.keyspace != "default":
            options = [word for option in LOG_OPTIONS.items() for word in ("OPTION", *option)]
            self.send(("KEYSPACE", "CREATE", self.keyspace, "REPLICATION", self.mode, *options))
        self.converge()
        self.fill()

    def fill(self):
        for first in range(0, KEYS, 50):
            self.write(range(first, first + 50))
        self.converge()

    def start(self, node):
        settings = ServerConfig(
            node=node,
            data=str(self.directory(node)),
            encryption_key=self.master_keys.get(node, ""),
            unencrypted=node not in self.master_keys,
            redis=f"{HOSTS[node]}:6379",
            peer=f"{HOSTS[node]}:6479",
            members=",".join(f"{each}={host}:6479/{host}:6379" for each, host in HOSTS.items()),
            reserve_bytes=0,
            bounds=BOUNDS,
            raft=LOG_OPTIONS,
        )
        self.nodes[node] = NodeWithDisk(self.network, settings)

    def stop(self, node):
        process = self.nodes.pop(node)
        self.random.choice((process.stop, process.kill))()

    def close(self):
        self.nodes.clear()
        for process in list(self.network.nodes.values()):
            process.kill()

    def replicas(self):
        return {
            node: replica
            for node, process in self.nodes.items()
            for replica in process.host.router.replicas.values()
            if replica.keyspace_name == self.keyspace
        }

    def leader(self):
        def leaders():
            return [node for node, each in self.replicas().items() if each.is_leader]

        return self.wait_until("the shard has a leader", leaders)[0]

    def wait_until(self, what, condition):
        return until(what, condition, PATIENCE_S, pause_s=0.2)

    def send(self, *commands):
        """Repeat a pipeline until it succeeds, and return its replies."""

        def attempt():
            host = self.random.choice(sorted(self.network.nodes))
            with suppress(redis.RedisError), redis.Redis(host=host, socket_timeout=PATIENCE_S) as client:
                pipeline = client.pipeline(transaction=False)
                for command in commands:
                    pipeline.execute_command(*command)
                return pipeline.execute()

        return self.wait_until(f"{commands[0][0]} succeeds", attempt)

    def write(self, numbers):
        """Overwrite some keys, and add one that is never overwritten, so that a skipped entry shows."""
        values = {b"k:%d" % number: self.random.randbytes(VALUE_BYTES) for number in numbers}
        values[b"k:write-%d" % len(self.history)] = b""
        time.sleep(0.005)
        self.send(("MSET", *(word for pair in values.items() for word in pair)))
        self.record(self.data | values)

    def record(self, data):
        """Note what the shard holds from now on."""
        self.written_bytes += sum(len(value) for key, value in data.items() if self.data.get(key) != value)
        self.data = data
        self.history.append((time.time_ns() // 1_000_000, self.data))
        time.sleep(0.005)

    def read_all(self):
        (keys,) = self.send(("KEYS", "*"))
        (values,) = self.send(("MGET", *keys))
        return dict(zip(keys, values, strict=True))

    def data_at(self, at_ms):
        return next(data for since_ms, data in reversed(self.history) if since_ms <= at_ms)

    def converge(self):
        """Wait until all running nodes are voters with the same data."""

        def is_level():
            replicas = self.replicas()
            voters = [node for node, each in replicas.items() if each.core.members.votes(node)]
            applied = {each.machine.applied for each in replicas.values()}
            return len(voters) == len(self.nodes) and len(applied) == 1

        self.write(())
        self.wait_until("the replicas catch up", is_level)
        first, *others = [each.digest() for each in self.replicas().values()]
        assert all(each == first for each in others), "the replicas differ"
