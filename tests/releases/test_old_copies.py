"""The last release's copies of a replicated object honour the verdict that a batch was not applied."""

import os
import pickle
import subprocess
import sys

import pytest
from tests.releases.old_sources import LAST, environment_of

from comity import UnknownOutcomeError

PROGRAM = """
from comity.blocks import ReplicatedObject, SimulatedCluster

class Hall:
    def __init__(self):
        self.seats = 0

    def add(self, count):
        self.seats += count
        if count > 100:
            raise MemoryError
        return self.seats

cluster = SimulatedCluster(1)

def start():
    return ReplicatedObject(Hall, cluster.client(1), "hall")
"""
REPLAY = """
import pickle, sys
for entry, fields in pickle.load(sys.stdin.buffer):
    cluster.execute(1, "XADD", "hall", entry, *fields)
for _ in range(20):  # A simulated copy is named after its connection.
    cluster._cluster.new_connection(None)
print(start().proxy.add(4))
"""


@pytest.mark.slow
def test_released_copy_does_not_run_a_call_that_was_left_out():
    exec(PROGRAM, module := {"__name__": "__main__"})
    caller = module["start"]()
    assert caller.proxy.add(1) == 1
    with pytest.raises(UnknownOutcomeError):
        caller.proxy.add(1000)
    writer = module["start"]()
    assert writer.proxy.add(2) == 3
    writer.abort()  # So no snapshot hides the batch.
    log = pickle.dumps(module["cluster"].execute(1, "XRANGE", "hall", "-", "+"))
    command, environment = [sys.executable, "-c", PROGRAM + REPLAY], os.environ | environment_of(LAST)
    assert subprocess.check_output(command, input=log, env=environment) == b"7\n"
