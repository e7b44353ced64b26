"""A disk that goes back causes no false reply, and default seeds notice if it does."""

import pytest

from comity.simulator.campaign import Plan
from comity.simulator.coverage import catching_seeds
from comity.simulator.generate import run_case
from comity.simulator.mutants.rollbacks import MUTANTS
from comity.simulator.rollbacks.plan import STORIES, rollback_case
from comity.simulator.rollbacks.simulation import RollbackSimulation


@pytest.mark.parametrize("seed", range(1, len(STORIES)))
def test_seed_passes(seed):
    result = run_case(rollback_case(seed))
    assert result.violation is None
    assert result.faults["rollback"] == 1
    assert result.operations["ok"] > 0


def test_restart_for_a_new_incarnation_does_not_count_as_a_start():
    """A higher count could hide the copy from a peer that has refused it."""
    simulation = RollbackSimulation(rollback_case(0))
    assert simulation.run().violation is None
    (victim,) = [each for each in simulation.cluster.processes.values() if each.volume.has_lost_writes]
    events = [what for _, node, what in simulation.cluster.events if node == victim.number]
    before_copy = events[: events.index("fault copy-disk")]
    assert events[events.index("disk rolled back") :].count("boot") == 2
    assert victim.host.start_count == before_copy.count("boot") + 1


def test_catching_case_of_each_mutant_is_part_of_a_default_seed(default_plan):
    """`test_mutants` runs it."""
    for mutant in MUTANTS:
        recorded, _ = catching_seeds()[mutant.name]
        assert Plan(mutant=mutant.name, bug=False).case(recorded) in default_plan.further_cases(recorded)
