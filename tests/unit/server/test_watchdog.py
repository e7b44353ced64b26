"""How the watchdog measures the time for which a worker has been waiting."""

import random
import sys
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from comity.node.control.disk_stalls import DiskWork
from comity.server.watchdog import ReadLock, Wait, wait_of
from comity.store.engines.rocksdb import RocksEngine

INTERVAL_NS = 1000


def test_age_grows_only_while_one_task_runs_without_computing() -> None:
    wait = Wait()
    checks = [
        (None, 0),
        (None, 0),
        (1, 0),
        (1, 0),
        (1, 10),
        (1, 500),
        (1, 500),
        (2, 500),
        (2, 500),
        (None, 500),
    ]
    ages = [wait.check(task, cpu_ns, INTERVAL_NS) // INTERVAL_NS for task, cpu_ns in checks]
    assert ages == [0, 0, 0, 1, 2, 0, 1, 0, 1, 0]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_job_that_waits_for_rocksdb_ages_only_while_its_threads_are_idle(tmp_path: Path) -> None:
    engine, rng = RocksEngine(str(tmp_path)), random.Random(1)
    waits = [wait_of(DiskWork.ENGINE), wait_of(DiskWork.WAL)]

    def ages() -> list[int]:
        return [wait.check(1, 0, INTERVAL_NS) // INTERVAL_NS for wait in waits]

    try:
        engine.write([(rng.randbytes(16), rng.randbytes(100)) for _ in range(150_000)])
        ages(), ages()
        assert ages()[0] > 0
        engine.sync()
        engine.tables.compact(b"", b"\xff")
        assert ages() == [0, 3]
    finally:
        engine.close()


def test_read_that_waits_for_another_read_does_not_age() -> None:
    lock = ReadLock(1000)
    wait = wait_of(DiskWork.READ, lock)

    def enter() -> None:
        with lock:
            pass

    with ThreadPoolExecutor(1) as pool, lock:
        waiter = pool.submit(enter)
        for _ in range(3):
            seen = lock.waits
            while lock.waits == seen:
                futures.wait([waiter], 0.001)
            assert wait.check(1, 0, INTERVAL_NS) == 0
    assert [wait.check(1, 0, INTERVAL_NS) for _ in range(2)][-1] > 0
