"""Decides which steps fail."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from comity.replica import SeededRng
from comity.simulator.faults.steps.paths import SEEN_BY_CLIENTS, covers
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Fault

FAILED_STEPS = "failed-steps"
FAILURES_IN_A_ROW = (1, 1, 1, 2, 3, 5)
MAX_DOUBTS_PER_ROUND = 2
"""The model of a round has to try all orders of the requests with an unknown outcome."""


class StepChoice:
    """During a fault, the nth step of a path starts a run of failures with probability 3 / 4n.

    So the failures grow with the logarithm of the steps: a rare path gets nearly as many as a common one, and
    every retry succeeds in the end. Each path has its own random stream.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.active: list[Fault] = []
        self.counts: Counter[str] = Counter()
        """The steps that have failed, by path."""
        self._streams: dict[str, SeededRng] = {}
        self._steps: Counter[str] = Counter()
        self._failures_left: Counter[str] = Counter()
        self._doubts = 0

    def begin(self, fault: Fault) -> Callable[[], None]:
        """Let the steps that a fault selects fail, until the returned function is called or all is healed."""
        self.active.append(fault)
        self._steps.clear()
        self._failures_left.clear()
        self._doubts = 0
        return partial(self.active.remove, fault)

    @property
    def is_on(self) -> bool:
        """Whether any step may fail now."""
        return bool(self.active) and not self._cluster.healed

    def failure[Failure](
        self, node: int, path: str, rejections: Sequence[Failure], doubts: Sequence[Failure] = ()
    ) -> Failure | None:
        """Return one of the possible failures if this step is to fail. `doubts` leave its outcome unknown."""
        is_limited = path in SEEN_BY_CLIENTS and bool(self._cluster.case.rounds)
        possible = [*rejections, *(() if is_limited and self._doubts >= MAX_DOUBTS_PER_ROUND else doubts)]
        if not possible or not any(covers(fault.steps, path) for fault in self.active):
            return None
        if path not in self._streams:
            self._streams[path] = SeededRng(self._cluster.case.seed, f"failed steps {path}")
        stream = self._streams[path]
        if not self._failures_left[path]:
            self._steps[path] += 1
            if not stream.chance(0.75 / self._steps[path]):
                return None
            self._failures_left[path] = stream.pick(FAILURES_IN_A_ROW)
        self._failures_left[path] -= 1
        self.counts[path] += 1
        self._cluster.record_event(node, f"{path} fails")
        failure = stream.pick(possible)
        self._doubts += is_limited and failure in doubts
        return failure
