"""Background work is throttled to its share of the time."""

from __future__ import annotations

from tests.support.memory_cluster import Cluster

from comity.node.groups import disk_jobs
from comity.node.runtime.throttle import MAX_TURN_NS, PAUSE_FACTOR, CatchUpThrottle
from comity.replica import SnapshotRead

FIRST_NS = 1_000_000_000


def test_throttle_grants_one_permit_per_turn_and_pauses_in_proportion_to_the_work() -> None:
    throttle = CatchUpThrottle()
    assert throttle.try_acquire(FIRST_NS)
    assert not throttle.try_acquire(FIRST_NS), "only one permit per turn"
    worked_ns = 5_000_000
    assert not throttle.try_acquire(FIRST_NS + worked_ns)
    assert throttle.until_ns == FIRST_NS + worked_ns + PAUSE_FACTOR * worked_ns
    assert throttle.try_acquire(throttle.until_ns)


def test_snapshot_reads_pause_between_chunks_unless_urgent_or_for_a_voter() -> None:
    host = Cluster().hosts[1]
    took_ns = 1_000_000

    def read(*requests: SnapshotRead) -> int:
        for request in requests:
            host.default.snapshot(request)
        host.jobs.tick()
        count = 0
        while taken := host.jobs.start_next_job():
            host.context.now_ns += took_ns
            host.on_job_done(taken[0].number)
            count += 1
        return count

    assert read(SnapshotRead(8, 1, b"k"), SnapshotRead(9, 1, b"k")) == 1
    rested_ns = host.context.now_ns + disk_jobs.PAUSE_FACTOR * took_ns
    assert read(SnapshotRead(2, 1, b"k"), SnapshotRead(8, 1, b"l", pressing=True)) == 2
    assert host.jobs.deadline_ns() == rested_ns
    host.context.now_ns = rested_ns
    assert read() == 1


def test_snapshot_reads_do_not_pause_on_an_idle_node() -> None:
    host = Cluster().hosts[1]
    for _ in range(300):
        host.default.snapshot(SnapshotRead(8, 1, b"k"))
        host.context.now_ns = host.jobs.deadline_ns() or host.context.now_ns
        host.jobs.tick()
        (job,) = host.jobs.start_next_job()
        host.context.now_ns += 1_000_000
        host.on_job_done(job.number)
    host.default.snapshot(SnapshotRead(8, 1, b"k"))
    assert host.jobs.deadline_ns() == host.context.now_ns


def test_idle_time_does_not_count_as_work() -> None:
    throttle = CatchUpThrottle()
    assert throttle.try_acquire(FIRST_NS)
    later_ns = 60 * FIRST_NS
    throttle.try_acquire(later_ns)
    assert throttle.until_ns <= later_ns + PAUSE_FACTOR * MAX_TURN_NS
