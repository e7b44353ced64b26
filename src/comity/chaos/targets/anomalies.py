"""Classifies and counts the linearizability anomalies in a history.

Only the workload's write-once keys (`ledger:N`) are examined, because on them a lost write differs from a
stale read without a search. Other keys are ignored, so every count is a lower bound.
"""

import math
from collections.abc import Mapping

from comity.chaos.workload_keys import Kind, kind_of
from comity.checkers.history import History, Outcome

ANOMALIES = {
    "lost": "acknowledged writes missing from the final read",
    "phantom": "unacknowledged writes that were read and later lost",
    "stale": "reads that missed an acknowledged, surviving write",
    "backward": "other reads that missed a surviving write seen by an earlier read",
}
"""Kind of anomaly -> its description in the report."""


def anomalies(history: History, final: Mapping[str, str | None]) -> dict[str, int]:
    """Count the anomalies of each kind in `ANOMALIES`. `final` holds the final value of every key."""
    acknowledged: dict[str, int] = {}
    seen: dict[str, int] = {}
    missed = []
    for operation in history.operations:
        key, completed = operation.key, operation.completed
        if operation.outcome is not Outcome.OK or kind_of(key) is not Kind.LEDGER:
            continue
        assert completed is not None
        if operation.f == "SET":
            acknowledged[key] = completed
        elif operation.result is not None:
            seen[key] = min(completed, seen.get(key, completed))
        elif final[key] is not None:
            missed.append(operation)
    counts = dict.fromkeys(ANOMALIES, 0)
    for key in acknowledged | seen:
        counts["lost" if key in acknowledged else "phantom"] += final[key] is None
    for read in missed:
        if read.invoked > acknowledged.get(read.key, math.inf):
            counts["stale"] += 1
        elif read.invoked > seen.get(read.key, math.inf):
            counts["backward"] += 1
    return counts
