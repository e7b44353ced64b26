"""The g-counter workload: a grow-only counter. Only the final reads are checked."""

from collections.abc import Iterator
from itertools import pairwise

from comity.checkers import History, Outcome
from comity.replica import SeededRng
from comity.workbench.workloads.base import (
    Finding,
    Judgement,
    Request,
    Script,
    Workload,
    field,
    final_operations,
    node_of,
    succeeded,
)


class GrowingCounter(Workload):
    name = "g-counter"
    promise = "Every node converges to the sum of all increments."
    settles = True
    deltas = (0, 5)
    """The lowest and highest amount of one addition."""

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            delta = stream.between(*self.deltas)
            yield Request({"type": "add", "delta": delta}, value=delta)
            while stream.chance(0.5):
                yield from self.final(node)

    def final(self, node: str) -> Script:
        yield Request({"type": "read"}, result=field("value", int))

    def judge(self, history: History) -> Judgement:
        return self.found(history, _findings(history))


def _findings(history: History) -> Iterator[Finding]:
    """Find final reads that disagree, or that no choice among the additions with unknown outcome explains."""
    certain = sum(add.value for add in succeeded(history, "add"))
    unknown = [each.value for each in history.operations if each.f == "add" and each.outcome is Outcome.INFO]
    lowest = certain + sum(delta for delta in unknown if delta < 0)
    # Subset sums: bit n is set if some subset of the indeterminate adds gives the total `lowest` + n.
    sums = 1
    for delta in unknown:
        sums |= sums << abs(delta)
    reads = final_operations(history, "read")
    for read in reads:
        if read.result < lowest or not sums >> (read.result - lowest) & 1:
            description = (
                f"The final read of {node_of(read)} returned {read.result}, but the acknowledged "
                f"additions sum to {certain}."
            )
            if unknown:
                description += (
                    f" No subset of the {len(unknown)} additions with unknown outcome explains the "
                    "difference."
                )
            yield "wrong-sum", description, (read,)
    for one, other in pairwise(reads):
        if one.result != other.result:
            description = (
                f"The final reads disagree: {node_of(one)} has {one.result}, and {node_of(other)} has "
                f"{other.result}."
            )
            yield "diverged", description, (one, other)
