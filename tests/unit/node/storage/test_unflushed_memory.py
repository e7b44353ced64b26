"""`unflushed_bytes` limits the memory of unflushed keys, which is many times the size of short commands."""

from tests.support.memory_cluster import Cluster

from comity.node.host import Host
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.turn import Job
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import EngineError

LIMIT_BYTES, BATCHES, BATCH_KEYS = 200_000, 20, 100


class StalledCluster(Cluster):
    """One node that has received many short keys while its storage jobs do not run."""

    def __init__(self) -> None:
        self.held_jobs: list[Job] | None = None
        super().__init__(1, bounds=NodeLimits(unflushed_bytes=LIMIT_BYTES, flush_bytes=LIMIT_BYTES // 8))
        self.elect()
        self.held_jobs, self.connection = [], self.connect(1)
        for batch in range(BATCHES):
            self.send(1, self.connection, *[("SET", f"{batch}-{key}", "v") for key in range(BATCH_KEYS)])
            self.run(2)

    def _run(self, host: Host, job: Job) -> None:
        if self.held_jobs is None:
            super()._run(host, job)
        else:
            self.held_jobs.append(job)

    def release_jobs(self) -> None:
        jobs, self.held_jobs = self.held_jobs or [], None
        for job in jobs:
            self._run(self.hosts[1], job)
        self.turn(1)
        self.run(50)


def test_applying_waits_for_the_flush_when_short_keys_fill_the_memory_limit() -> None:
    cluster = StalledCluster()
    assert 8 * BATCH_KEYS <= cluster.hosts[1].default.machine.stats()["dirty_keys"] <= 11 * BATCH_KEYS
    cluster.release_jobs()
    assert cluster.received(1, cluster.connection) == b"+OK\r\n" * BATCHES * BATCH_KEYS


def test_applying_resumes_when_the_flush_fails_so_that_reads_go_on(monkeypatch) -> None:
    def fail(*_: object) -> None:
        raise EngineError("the disk is full", "state", "free some space", full=True)

    cluster = StalledCluster()
    monkeypatch.setattr(MemoryEngine, "write", fail)
    cluster.release_jobs()
    assert cluster.call(1, ("GET", "0-0")) == b"$1\r\nv\r\n"
