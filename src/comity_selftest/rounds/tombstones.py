"""Plans the cases whose storage engine keeps its deleted records."""

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.settings import Case

TOMBSTONE_SHARE = 0.3
SCAN_TOMBSTONES = 2
"""With 1, no window around a tombstone would be narrow enough, and each would cost dozens of pauses."""
PAUSE_THRESHOLDS = (
    "store.persistence.snapshots.GAPS_PER_CHUNK",
    "store.state.stored_expiries.GAPS_PER_STEP",
    "store.state.write_back_cache.RECORD_STEP_GAPS",
)
"""After how many gaps a walk pauses."""


def with_tombstones(case: Case) -> Case:
    """Make the bounded scans of some cases give up at very few deleted records."""
    stream = SeededRng(case.seed, "tombstones")
    if not stream.chance(TOMBSTONE_SHARE):
        return case
    thresholds = case.settings.thresholds | {name: stream.pick((1, 4)) for name in PAUSE_THRESHOLDS}
    settings = replace(case.settings, scan_tombstones=SCAN_TOMBSTONES, thresholds=thresholds)
    return replace(case, settings=settings)
