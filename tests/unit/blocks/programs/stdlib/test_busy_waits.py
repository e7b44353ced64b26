"""A thread that watches the clock, as Celery's beat does before a job is due, lets time pass."""

import time

import pytest

from comity.blocks import SimulatedCluster


def spin(seconds):
    start = time.monotonic()
    while time.monotonic() < start + seconds:
        pass
    return time.monotonic() - start


@pytest.mark.parametrize("seconds", [0.01, 5])
def test_thread_that_watches_the_clock_ends_soon_after_its_deadline(seconds):
    cluster = SimulatedCluster(1)

    async def main():
        return await cluster.start(spin, seconds)

    assert seconds <= cluster.run_async(main()) < seconds * 1.25
