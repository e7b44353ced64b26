"""pn-counter: a counter that also shrinks, so that the higher of two values is not the newer one."""

from __future__ import annotations

from comity.workbench.workloads.g_counter import GrowingCounter


class SignedCounter(GrowingCounter):
    name = "pn-counter"
    promise = "Every node converges to the sum of all increments and decrements."
    deltas = (-5, 5)
