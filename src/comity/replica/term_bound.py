"""A plausibility bound on terms, ballots and timestamps received from peers.

A replica adopts any higher term that it sees. One corrupt message with a value near the maximum would
therefore exhaust the range, and permanently, because these values are durable.

The bound is the wall clock: the milliseconds since 1970, times the most that such a value can grow in a
millisecond. Honest values stay below it. A new or lagging replica can still catch up in one step, and after a
bogus value at the bound there is room above it a moment later. For counters such as terms, which are far
below the bound, clock accuracy matters only after such a value.

Approaching a reported term in small steps would let one corrupt replica depose every leader. Trusting only a
majority fails for a new node, which hears only from its leader and accepts its term. A fixed ceiling would
lock out replicas for good once a faulty node had reached it. Epochs need no bound, because only the metadata
group issues views.
"""

ALWAYS_PLAUSIBLE_STEP = 1000
"""The increase that is always accepted. After a bogus value at the bound, this lets a replica whose clock was
set back still follow its peers.
"""

MIN_PLAUSIBLE_WALL_MS = 1 << 40
"""November 2004. A clock that shows an earlier time is assumed to be unset."""


def within_reach(told: int, own: int, wall_ms: int, per_ms: int = 1) -> bool:
    """Return True if `told`, a term, ballot or timestamp from a peer, is plausible.

    `own` is this replica's value, `wall_ms` its Unix time in milliseconds, and `per_ms` the maximum rate at
    which such a value can grow per millisecond.
    """
    return told <= own + ALWAYS_PLAUSIBLE_STEP or told <= max(wall_ms, MIN_PLAUSIBLE_WALL_MS) * per_ms
