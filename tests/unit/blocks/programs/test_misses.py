"""A test in which no requested fault could strike says so, and still passes."""

import asyncio
import warnings

import pytest

from comity import AsyncClient
from comity.blocks import SimulatedCluster
from comity.blocks.programs.seeds import SeededTest


def warnings_of(call, action="always"):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter(action)
        call()
    return [str(each.message) for each in caught]


@pytest.mark.parametrize("action", ["always", "error"])
@pytest.mark.parametrize("kind", ["kill", "pause", "cut-off", "terminate", "partition", "lost-reply"])
def test_fault_without_a_target_warns_and_passes(kind, action):
    cluster = SimulatedCluster(1)
    (message,) = warnings_of(lambda: cluster.run_async(cluster.inject_faults(3, kinds=[kind])), action)
    assert f"no requested fault could strike ({kind})" in message


@pytest.mark.parametrize("kinds", [["kill"], ["lost-reply"], ["partition", "node-pause"]])
def test_fault_with_a_target_does_not_warn(kinds):
    async def poll():
        store = AsyncClient.from_url(cluster.url())
        while True:
            await asyncio.gather(store.get("key"), asyncio.sleep(0.05), return_exceptions=True)

    async def main():
        cluster.start(poll)
        await cluster.inject_faults(3, kinds=kinds)

    cluster = SimulatedCluster(1)
    assert warnings_of(lambda: cluster.run_async(main())) == []


@pytest.mark.parametrize(("kinds", "count"), [(["kill"] * 3, 1), (["kill", "node-pause", "kill"], 0)])
def test_many_seeds_warn_once_and_only_if_none_was_struck(kinds, count):
    left = list(kinds)

    def test(cluster):
        cluster.run_async(cluster.inject_faults(2, kinds=[left.pop()]))

    seeded = SeededTest(test, 1, failures=(Exception,), command=str, may_repeat=bool)
    assert len(warnings_of(lambda: seeded.run([1, 2, 3]))) == count
