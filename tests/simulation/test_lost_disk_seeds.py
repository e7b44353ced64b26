"""Every replication mode keeps its guarantees when a disk is wiped and all nodes restart."""

import pytest

from comity.simulator.faults.lost_disk import FIRST_SEED
from comity.simulator.generate import case_of, run_case, with_liars
from comity.simulator.sim_profiles import TRIALS


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [*TRIALS, "byzantine"])
def test_keyspace_keeps_its_guarantees_when_a_disk_is_emptied(protocol):
    nodes = 4 if protocol == "byzantine" else 3
    case = case_of(FIRST_SEED, protocol=protocol, nodes=nodes, duration_ms=5000)
    simulations = []
    assert run_case(with_liars(case, 0), simulations.append).violation is None
    assert any(what == "disk lost" for _, _, what in simulations[0].cluster.events)
