"""An in-memory cluster whose engines take 1 ms for each read, and whose reader threads a test can stop."""

from collections.abc import Sequence

from tests.support.memory_cluster import MILLISECOND_NS, Cluster

from comity.node.runtime.turn import LongTask, ReadTask, Turn
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import EngineError
from comity.store.limits import StoreLimits


class SlowEngine(MemoryEngine):
    """Counts the lookups for which the event loop waits. A Bloom filter answers those of missing keys."""

    is_slow = is_on_thread = is_damaged = False
    loop_reads = waited_ns = 0

    def get(self, key: bytes) -> bytes | None:
        if self.is_damaged:
            raise EngineError("bad block", "data", "repair it", corrupt=True)
        record = super().get(key)
        if record is not None and self.is_slow and not self.is_on_thread:
            self.loop_reads += 1
            self.waited_ns += MILLISECOND_NS
        return record

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]


class SlowDiskCluster(Cluster):
    """Tasks read at once, but are reported only by `finish_tasks`, so their records can become stale."""

    def __init__(self, count: int = 3, cache_bytes: int = 16 << 10) -> None:
        self.tasks: list[tuple[int, int]] = []
        self.disks = {node: SlowEngine() for node in range(1, count + 1)}
        super().__init__(count, limits=StoreLimits(cache_bytes=cache_bytes))
        self.leader = self.elect()
        self.run(1000)

    def start(self, node: int) -> None:
        disk = self.engines[node] = self.disks[node]
        super().start(node)
        self.hosts[node].context.disk_speed.clock_ns = lambda: self.now_ns + disk.waited_ns

    def turned(self, node: int, turn: Turn) -> None:
        reads = [task for task in turn.tasks if isinstance(task[1], (ReadTask, LongTask))]
        turn.tasks = [task for task in turn.tasks if task not in reads]
        self.disks[node].is_on_thread = True
        for number, work in reads:
            work()
            self.tasks.append((node, number))
        self.disks[node].is_on_thread = False

    def finish_tasks(self) -> None:
        """Report the tasks that have started so far."""
        tasks, self.tasks = self.tasks, []
        for node, number in tasks:
            self.hosts[node].on_task_done(number)
            self.turn(node)

    def make_cold(self) -> None:
        """Flush all groups, empty their caches, and make the disks slow."""
        self.run(200)
        for node, host in self.hosts.items():
            for replica in host.router.replicas.values():
                machine = replica.machine
                if job := machine.begin_flush():
                    job.run()
                    machine.end_flush(job)
                cache = machine.cache if replica.keyed else machine.context
                cache.rotate()
                cache.rotate()
            self.disks[node].is_slow = True

    def pause_loop_reads(self) -> None:
        """Have the nodes leave every read to a thread from now on, as they do after a slow one."""
        for host in self.hosts.values():
            speed = host.context.disk_speed
            speed.slow_until_ns = speed.paused_until_ns = 1 << 60

    def begin(self, *commands: tuple[bytes | str | int, ...]) -> int:
        """Send commands to the leader on a new connection, and return that."""
        connection = self.connect(self.leader)
        self.send(self.leader, connection, *commands)
        return connection

    def complete(self, *commands: tuple[bytes | str | int, ...]) -> bytes:
        """Run commands while tasks take 1 ms, until the followers have applied them. Return all replies."""
        connection, quiet_ms = self.begin(*commands, ("ECHO", "end")), 0
        for _ in range(3000):
            quiet_ms = 0 if self.tasks else quiet_ms + 1
            if quiet_ms > 150 and self.replies.get((self.leader, connection), b"").endswith(b"end\r\n"):
                return self.received(self.leader, connection).removesuffix(b"$3\r\nend\r\n")
            self.finish_tasks()
            self.run(1)
        raise AssertionError("the commands did not finish")

    @property
    def loop_reads(self) -> int:
        """The most lookups for which one node's event loop has waited."""
        return max(disk.loop_reads for disk in self.disks.values())
