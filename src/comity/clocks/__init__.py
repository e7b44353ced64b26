"""Logical clocks, which order events without synchronized physical clocks.

Every clock is an immutable value. A node stores the value, replaces it with what a method returns, and
attaches it to messages. The caller passes in physical times as integer nanoseconds. The clocks of
`comity.blocks` do that for a program.

- `LamportTime`: a total order that is consistent with causality.
- `VectorClock`: exact causality (before, after, equal or concurrent).
- `HybridTime`: Lamport's guarantee in 64 bits that stay close to physical time.
- `DottedVersion`: one version of a value, with the write that created it and that write's causal past.
- `VersionSet`: the concurrent versions of one value on a replica, with their causal context.
"""

from comity.clocks.dotted import Dot, DottedVersion, VersionSet, context_of, sync, update
from comity.clocks.hybrid import ClockDriftExceeded, HybridTime
from comity.clocks.lamport import LamportTime
from comity.clocks.vector import Causality, DepartureNotSeen, VectorClock

__all__ = [
    "Causality",
    "ClockDriftExceeded",
    "DepartureNotSeen",
    "Dot",
    "DottedVersion",
    "HybridTime",
    "LamportTime",
    "VectorClock",
    "VersionSet",
    "context_of",
    "sync",
    "update",
]
