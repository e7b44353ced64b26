"""Raft under a random scheduler: any order, loss, duplication, crash, compaction and change.

After every step the cluster audits each core and the safety properties of figure 3 of the paper;
after the storm it must recover by itself.
"""

from __future__ import annotations

import pytest
from tests.support.protocols.raft_faults import random_faults

SEEDS = 200
BATCH = 20


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_any_schedule_is_safe_and_recovers(first: int) -> None:
    for seed in range(first, first + BATCH):
        random_faults(seed)
