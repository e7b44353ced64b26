"""A plugin of pytest that appends a trace of each run to the file in SEED_TRACES, and lets it pass."""

import json
import os
from unittest import mock

import pytest

from comity.blocks import SimulatedCluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    run_async = SimulatedCluster.run_async
    file = os.open(os.environ["SEED_TRACES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def traced(cluster, *args, **options):
        verdict = None
        try:
            run_async(cluster, *args, **options)
        except AssertionError as error:
            verdict = str(error)
        world, seed = cluster._cluster.world, cluster._cluster.case.seed
        trace = [item.name, seed, world.trace_hash(), world.event_count, cluster.faults(), verdict]
        if seed:  # Not the run that prepares the forks.
            os.write(file, f"{json.dumps(trace)}\n".encode())

    try:
        with mock.patch.object(SimulatedCluster, "run_async", traced):
            return (yield)
    finally:
        os.close(file)
