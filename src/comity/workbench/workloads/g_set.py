"""The g-set workload: a grow-only set. Reads may be stale until the final phase."""

from collections.abc import Iterator
from statistics import median

from comity.checkers import History, Operation
from comity.replica import SeededRng
from comity.workbench.workloads.base import (
    Finding,
    Judgement,
    Request,
    Script,
    Workload,
    field,
    final_operations,
    may_see,
    node_of,
    succeeded,
)


class GrowingSet(Workload):
    name = "g-set"
    promise = "Every element reaches every node, and no node returns an element that was never added."
    settles = True
    add, element, elements = "add", "element", "value"
    """Protocol names that subclasses override: the type of an add request, the request's field for the
    element, and the read reply's field for the set.
    """

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            number = next(self.numbers)
            yield Request({"type": self.add, self.element: number}, value=number)
            while stream.chance(0.5):
                yield from self.final(node)

    def final(self, node: str) -> Script:
        # Go writes an empty slice as null.
        listed = field(self.elements, list[int] | None)
        yield Request({"type": "read"}, result=lambda body: listed(body) or [])

    def judge(self, history: History) -> Judgement:
        adds = {each.value: each for each in history.operations if each.f == self.add}
        acknowledged = {each.value: each for each in succeeded(history, self.add)}
        findings = self._findings(history, adds, acknowledged)
        return self.found(history, findings, **_convergence_figures(acknowledged, succeeded(history, "read")))

    def _findings(
        self, history: History, adds: dict[int, Operation], acknowledged: dict[int, Operation]
    ) -> Iterator[Finding]:
        """Find elements that were read but never added, and acknowledged or read ones that a final read
        lacks.
        """
        seen: dict[int, Operation] = {}
        for read in sorted(succeeded(history, "read"), key=lambda each: each.completed or 0):
            for number in sorted(set(read.result).difference(seen)):
                seen[number] = read
                if number not in adds or not may_see(read, adds[number]):
                    description = f"{node_of(read)} returned {number}, which was rejected or never sent."
                    yield "made-up", description, (adds[number], read) if number in adds else (read,)
        owed = seen | acknowledged
        for read in final_operations(history, "read"):
            if lost := sorted(owed.keys() - set(read.result)):
                proof = owed[lost[0]]
                how = "returned" if proof.f == "read" else "acknowledged"
                description = (
                    f"The final read of {node_of(read)} is missing {len(lost)} of {len(owed)} "
                    f"{self.element}s. The first is {lost[0]}, which {node_of(proof)} had {how}."
                )
                yield "lost", description, (proof, read)


def _convergence_figures(adds: dict[int, Operation], reads: list[Operation]) -> dict[str, float]:
    """Return convergence statistics: the time from each add to the start of the last read that missed it."""
    took_ms = dict.fromkeys(adds, 0.0)
    everywhere = set(adds)
    for read in reversed(reads):
        for number in everywhere.difference(read.result):
            everywhere.remove(number)
            took_ms[number] = max(0, (read.invoked_ns or 0) - (adds[number].invoked_ns or 0)) / 1e6
    times = list(took_ms.values())
    return {"median_spread_ms": median(times), "longest_spread_ms": max(times)} if times else {}
