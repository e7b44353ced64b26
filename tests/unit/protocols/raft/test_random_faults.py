"""Raft under a random scheduler with reordering, loss, duplication, crashes, compaction and membership
changes.

Every step checks the core's invariants and the safety properties in figure 3 of the paper. Once the faults
end, the group must recover unaided.
"""

import pytest
from tests.support.protocols.raft_faults import random_faults

SEEDS = 200
BATCH = 20


@pytest.mark.slow
@pytest.mark.ci_cases("0", "40")
@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_raft_is_safe_and_recovers_under_random_faults(first: int) -> None:
    for seed in range(first, first + BATCH):
        random_faults(seed)
