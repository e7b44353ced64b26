"""The pn-counter workload: a counter that can also decrease, so the larger of two values need not
be newer.
"""

from comity.workbench.workloads.g_counter import GrowingCounter


class SignedCounter(GrowingCounter):
    name = "pn-counter"
    promise = "Every node converges to the sum of all increments and decrements."
    deltas = (-5, 5)
