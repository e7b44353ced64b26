"""The delays of `restart=True`, and the crash loops that fail a run."""

import asyncio
import sys
import time
from itertools import pairwise

import pytest

from comity.blocks import SimulatedCluster


def crash_until(end_s, starts, life_s=0):
    starts.append(time.monotonic())
    time.sleep(life_s)
    if time.monotonic() < end_s:
        raise ConnectionError("cannot start")
    time.sleep(1000)


def run(main):
    cluster = SimulatedCluster(1)
    cluster.run_async(main(cluster))


OUTAGES = {
    "node": (lambda cluster, _: cluster.crash(1), lambda cluster, _: cluster.restart(1)),
    "kill": (lambda _, peer: peer.kill(), lambda _, peer: peer.restart()),
    "cut": (lambda _, peer: peer.cut_off(), lambda _, peer: peer.reconnect()),
    "pause": (lambda _, peer: peer.pause(100), lambda *_: None),
}


@pytest.mark.parametrize(("begin", "end"), OUTAGES.values(), ids=OUTAGES)
def test_restarts_slow_down_during_an_outage_and_resume_at_its_end(begin, end):
    async def main(cluster):
        begin(cluster, peer := cluster.start(asyncio.sleep, 1000))
        cluster.start(crash_until, end_s := time.monotonic() + 100, starts := [], restart=True)
        await asyncio.sleep(100)
        end(cluster, peer)
        await asyncio.sleep(2)
        assert [round(b - a) for a, b in pairwise(starts[:-1])] == [1, 1, 1, 2, 4, 8, 16, 32, 32]
        assert starts[-1] >= end_s

    run(main)


@pytest.mark.parametrize("life_s", [0, 15])
def test_crash_loop_long_after_the_last_fault_fails_the_run(life_s):
    async def main(cluster):
        for _ in range(2):  # The exits of one do not count as faults for the other.
            cluster.start(crash_until, float("inf"), [], life_s, restart=True).cut_off(1)
        await asyncio.sleep(120)

    with pytest.raises(ConnectionError, match="a crash loop"):
        run(main)


def test_crashes_that_end_within_a_minute_of_the_last_fault_are_excused():
    async def main(cluster):
        process = cluster.start(crash_until, time.monotonic() + 59, [], restart=True)
        process.cut_off(1)
        await asyncio.sleep(120)
        assert process.is_running

    run(main)


def test_crashes_between_brief_faults_are_excused():
    async def main(cluster):
        cluster.start(crash_until, float("inf"), [], 1, restart=True)
        for _ in range(5):
            cluster.restart(1)
            await asyncio.sleep(25)

    run(main)


def test_process_that_exits_without_an_error_is_neither_slowed_nor_failed():
    def burst(starts):
        starts.append(time.monotonic())
        sys.exit(0)

    async def main(cluster):
        cluster.start(burst, starts := [], restart=True).cut_off(0.5)
        await asyncio.sleep(70)
        assert {round(b - a) for a, b in pairwise(starts)} == {1}

    run(main)
