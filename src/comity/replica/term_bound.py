"""How far the word of a peer may move a number that only grows: a term, a ballot, a time.

A replica that hears of a higher number goes there: that is how one that was away catches up. So one message
with a number near the end of what can be written would leave nobody any number above it, and since such
numbers are durable, for good.

Time is the bound. Such a number grows by work (an election, a write), which takes time, so an honest one is
far below the milliseconds since 1970, and grows more slowly than they do. Whoever was away, or is new, gets
in one step to wherever the others can be; and where somebody lied as far as the bound goes, there is room
above a moment later. None of it needs good clocks: they only matter once somebody has lied.
"""

from __future__ import annotations

NEAR = 1000
"""So much above the own number is always believed: after a lie that went as far as it could, a clock that is
set back must not keep a replica from following the others."""

EARLIEST_MS = 1 << 40
"""November 2004. A clock that shows less has lost its time."""


def within_reach(told: int, own: int, wall_ms: int, per_ms: int = 1) -> bool:
    """Whether a peer can have come to the number `told`.

    own: where this replica is. wall_ms: what its clock shows, Unix milliseconds. per_ms: by how much such a
    number can grow in a millisecond, at the very most.
    """
    return told <= own + NEAR or told <= max(wall_ms, EARLIEST_MS) * per_ms
