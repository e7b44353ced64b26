"""In-memory clusters whose disks can be copied and put back."""

from itertools import permutations
from random import Random

import msgspec
from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.node.runtime.config import NodeLimits

OK = b"+OK\r\n"


class Machines(Cluster):
    """A cluster whose links need a handshake, and whose disks can be copied."""

    def __init__(self, count=3, **options):
        self.partitioned = set()
        super().__init__(count, **options)
        self.wait_until_ready(*self.hosts)

    def configured(self, config):
        return msgspec.structs.replace(config, directory=f"disk {config.node}")

    def start(self, node):
        self.cut |= {pair for peer in self.hosts for pair in permutations((node, peer))}
        others, self.hosts = self.hosts, {}
        super().start(node)
        self.hosts |= others

    def restart(self, node):
        self.kill(node)
        self.start(node)

    def pass_time(self, milliseconds):
        for _ in range(milliseconds // 100):
            for source, target in sorted(self.cut.intersection(permutations(self.hosts, 2))):
                if {source, target} != self.partitioned:
                    self.dial(source, target)
            self.run(100)

    def dial(self, source, target):
        host, other = self.hosts[source], self.hosts[target]
        for each in (host, other):
            each.set_time(self.now_ns, self.wall_ms)
        hello = (source, "", 1, host.config.directory, host.config.formats, "")
        if reason := other.peers.on_handshake(*hello, host.peers.progress_for(target)):
            host.peers.on_handshake_rejected(target, reason)
        else:
            self.cut.discard((source, target))
            host.peers.link_up(target, other.config.formats)
        self.turn(source)
        self.turn(target)

    def wait_until_ready(self, *nodes):
        for _ in range(100):
            self.pass_time(100)
            if all(self.hosts[node].health()[0] for node in nodes):
                return
        raise AssertionError({node: host.health() for node, host in self.hosts.items()})

    def write(self, value, node=1):
        for _ in range(8):
            assert self.call(node, ("SET", "key", value), within_ms=3000) == OK
            self.run(100)

    def snapshot(self, node):
        return {name: bytes(data) for name, data in self.segments[node].items()}, self.engines[node].crashed()

    def roll_back(self, copies):
        for node in copies:
            self.kill(node)
        for node, (segments, self.engines[node]) in copies.items():
            self.segments[node] = {name: bytearray(data) for name, data in segments.items()}
            self.start(node)

    def accepted_copies(self):
        return {node for host in self.hosts.values() for node in host.status()["accepted_copies"]}

    def is_refused(self, node):
        ready, reason = self.hosts[node].health()
        return not ready and "old copy" in reason and "comity rebuild" in reason


class RestoredMachines(Machines):
    """Machines with entropy, which know after a restart that their disks may be copies."""

    def __init__(self, seed, count=3):
        self.random = Random(seed)
        super().__init__(count, bounds=NodeLimits(flush_bytes=1))

    def configured(self, config):
        return msgspec.structs.replace(super().configured(config), entropy=self.random.randbytes(8))

    def pass_time(self, milliseconds):
        for _ in range(milliseconds // 100):
            for node in [node for node, host in self.hosts.items() if host.incarnations.is_restarting]:
                self.restart(node)
            super().pass_time(100)

    def set(self, key, node=1):
        """Write while the links come back, and return the reply."""
        connection = self.connect(node)
        self.send(node, connection, ("SET", key, "new"))
        run_until(self.pass_time, lambda: (node, connection) in self.replies)
        return self.received(node, connection)

    def group_core(self, node):
        return self.hosts[node].router.replicas[max(self.hosts[node].router.replicas)].core


MODES = {
    "chain": ("chain",),
    "sync": ("primary-backup",),
    "async": ("primary-backup", "OPTION", "mode", "async"),
    "paxos": ("paxos",),
}
