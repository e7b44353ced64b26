"""Runs the source of a simulated program, and returns everything that tells two of its runs apart.

As a script, it reads a source from its input, and prints the traces of the seed that is its argument.
"""

import json
import re
import sys
from functools import cache
from types import ModuleType
from unittest import mock

from comity.blocks import SimulatedCluster


@cache
def _loaded(source):
    """Like a file of tests, it is loaded once for all seeds."""
    module = sys.modules["traced_program"] = ModuleType("traced_program")
    exec(re.sub(r"(?m)^@pytest.mark.*", "", source), vars(module))
    return module


def traces(source, seed):
    """Run the tests in a source on a seed, or else the source itself, which then chooses its seed.

    Return a trace for each `run_async`. Its hash covers the time and order of all events, and all bytes sent.
    """
    found, run_async = [], SimulatedCluster.run_async

    def traced(cluster, *args, **options):
        try:
            outcome = run_async(cluster, *args, **options)
        except AssertionError as error:
            outcome = str(error)
        world = cluster._cluster.world
        found.append([world.trace_hash(), world.event_count, repr(cluster.faults()), repr(outcome)])
        return outcome

    with mock.patch.object(SimulatedCluster, "run_async", traced):
        if "def test_" not in source:
            exec(source, {"__name__": "__main__"})
            return found
        for name, test in vars(_loaded(source)).items():
            if name.startswith("test_"):
                cluster = SimulatedCluster(seed=seed)
                cluster.run_async(test(cluster))
    return found


if __name__ == "__main__":
    print(json.dumps(traces(sys.stdin.read(), int(sys.argv[1]))))
