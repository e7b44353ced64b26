"""A test whose faults strike no work fails."""

import asyncio
import pickle
from contextlib import nullcontext, suppress

import pytest
from tests.support.small_programs import run

from comity.blocks import SimulatedCluster
from comity.blocks.programs.run.misses import Tally, failing_on_misses


def run_seeds(main, count=3):
    with failing_on_misses():
        for seed in range(1, count + 1):
            run(main, seed)


async def ping(host="node1", times=10**6):
    for _ in range(times):
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(host, 6379)
            writer.write(b"PING\r\n")
            await reader.readline()
            writer.close()
        await asyncio.sleep(0.05)


async def serve():
    async def answer(reader, writer):
        writer.write(await reader.readline())
        writer.close()

    await (await asyncio.start_server(answer, port=6379)).serve_forever()


@pytest.mark.parametrize("kind", ["kill", "pause", "cut-off", "terminate", "partition", "lost-reply"])
def test_fault_without_a_target_fails_even_one_run(kind):
    with pytest.raises(AssertionError, match=rf"no requested fault could strike \({kind}\)"):
        run(lambda cluster: cluster.inject_faults(1, kinds=[kind]))


def test_process_that_ends_before_the_first_fault_fails_even_one_run():
    async def main(cluster):
        cluster.start(ping, "node1", 2)
        await cluster.inject_faults(2, longest_s=1)

    with pytest.raises(AssertionError, match="could strike"):
        run(main)


@pytest.mark.parametrize("kind", ["kill", "pause", "lost-reply", "node-pause"])
def test_fault_that_strikes_a_busy_process_passes(kind):
    async def main(cluster):
        cluster.start(ping)
        await cluster.inject_faults(1, kinds=[kind], longest_s=0.3)

    run_seeds(main, 2)


@pytest.mark.parametrize("kind", ["pause", "node-pause"])
def test_server_whose_clients_have_left_is_no_work(kind):
    async def main(cluster):
        cluster.start(serve, name="shop")
        await asyncio.sleep(0.01)
        await cluster.start(ping, "shop", 1)
        await cluster.inject_faults(1, kinds=[kind], longest_s=1)
        cluster.execute(1, "GET", "result")
        await cluster.start(ping, "node1", 1)

    run(main)  # One seed may have been unlucky.
    with pytest.raises(AssertionError, match="in 3 seeds, no requested fault has struck any work"):
        run_seeds(main)


@pytest.mark.parametrize("pings", [1, 20])
def test_task_of_the_test_is_work_while_it_lasts(pings):
    async def main(cluster):
        await asyncio.gather(cluster.inject_faults(2, kinds=["node-pause"]), ping(times=pings))

    with pytest.raises(AssertionError, match="struck any work") if pings == 1 else nullcontext():
        run_seeds(main, 2)


def test_faults_between_a_write_and_its_read_test_the_nodes():
    async def main(cluster):
        cluster.execute(1, "SET", "key", 1)
        await cluster.inject_faults(1, kinds=["node-crash"], longest_s=1)
        assert cluster.execute(1, "GET", "key") == b"1"

    run_seeds(main, 2)


def test_one_seed_that_strikes_is_enough_also_from_a_fork():
    tallies = []
    for seed, kind in enumerate(["kill", "node-pause", "kill"]):
        with suppress(AssertionError), failing_on_misses() as tally:
            cluster = SimulatedCluster(1, seed=seed)
            cluster.run_async(cluster.inject_faults(1, kinds=[kind]))
        tallies.append(pickle.loads(pickle.dumps(tally)))
    total = Tally()
    for each in tallies:
        total.add(each)
    assert [bool(each.complaint()) for each in (*tallies, total)] == [True, False, True, False]


@pytest.mark.parametrize("on_thread", [False, True])
def test_faults_that_nobody_awaits_fail_the_run(on_thread):
    async def main(cluster):
        process = cluster.start(ping, "node1", 20)
        if on_thread:
            await asyncio.to_thread(cluster.inject_faults, 1)
        else:
            cluster.inject_faults(1)
        await process

    with pytest.raises(RuntimeError, match="inject_faults was never awaited"):
        run(main)
