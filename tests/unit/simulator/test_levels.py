"""Weaker consistency levels are checked per keyspace, because each keyspace has its own log."""

import pytest

from comity.simulator.errors import ViolationFound
from comity.simulator.generate import case_of
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.simulation import Simulation


def crossed(cluster: Cluster, level: str, one: str, other: str) -> None:
    """Record two writes to different keys that two readers observe in opposite orders."""
    for process, key in ((1, one), (2, other)):
        cluster.recorder_for(level, key).invoke(process, "write", key, key, time_ns=process)
        cluster.recorder_for(level, key).ok(process, key, time_ns=process)
    for process, first, second in ((3, one, other), (4, other, one)):
        for key, value in ((first, first), (second, None)):
            cluster.recorder_for(level, key).invoke(process, "read", key, None, time_ns=process)
            cluster.recorder_for(level, key).ok(process, value, time_ns=process)


def test_opposite_read_orders_violate_sequential_only_within_one_keyspace() -> None:
    for one, other, keyspace in (("group1:x", "y", False), ("x", "y", True), ("group1:x", "group1:y", True)):
        simulation = Simulation(case_of(1, nodes=3, duration_ms=500, per_second=1))
        crossed(simulation.cluster, "sequential", one, other)
        if keyspace:
            with pytest.raises(ViolationFound, match="sequential is not sequential"):
                simulation._check_histories()
        else:
            simulation._check_histories()
