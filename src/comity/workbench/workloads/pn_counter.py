"""pn-counter: a counter that also shrinks, so that the higher of two values is not the newer one."""

from __future__ import annotations

from comity.workbench.workloads.g_counter import GrowingCounter


class SignedCounter(GrowingCounter):
    name = "pn-counter"
    promise = "In the end every node has the sum of what was added and taken away."
    deltas = (-5, 5)
