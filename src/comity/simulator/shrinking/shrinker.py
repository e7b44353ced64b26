"""Shrinking: minimization of a failing case to a small reproducer with the same kind of violation."""

from collections.abc import Callable, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Any

import msgspec

from comity.simulator.errors import Violation
from comity.simulator.generate import run_case
from comity.simulator.settings import Case
from comity.simulator.shrinking import reductions
from comity.simulator.simulation import Result, Simulation
from comity.simulator.workload_table import Reduction, ShrinkStep, workload_of

Run = Callable[[Case, Callable[[Simulation], None] | None], Result]
"""A function that runs a case, after passing its simulation to the optional callback."""


class Shrunk(msgspec.Struct, frozen=True, kw_only=True):
    """A minimized case and its violation."""

    case: Case
    violation: Violation
    trace_hash: str
    runs: int
    """The number of runs charged to the budget."""
    complete: bool
    """True if nothing more could be removed; False if the run or time budget ran out first."""


class NotFailing(Exception):
    """The case to be shrunk does not fail."""


class _BudgetExhausted(Exception):
    """The shrinker has used up its simulation runs or its time."""


def shrink(
    case: Case,
    *,
    runs: int = 400,
    expired: Callable[[], bool] = lambda: False,
    progress: Callable[[int, Case], None] | None = None,
    run: Run = run_case,
) -> Shrunk:
    """Remove the time, faults, operations, delays, nodes and harsh settings that a failure does not need.

    The run's timing is first made explicit (see `runtime.recorded_choices`). Then the `reductions` and delta
    debugging (Zeller & Hildebrandt 2002) are repeated until a round removes nothing. A candidate is kept only
    if it fails with the same `Violation.kind`.

    The result depends only on the case and the budget `runs`, unless `expired`, polled before each run, ends
    the search. `progress` gets the run count and the smallest case after each attempt. Raises `NotFailing`.
    """
    first = run(case, None)
    if first.violation is None:
        raise NotFailing(f"the case of seed {case.seed} does not fail")
    work = _Shrinker(case, first, runs, expired, progress, run)
    complete = True
    try:
        work.reduce()
    except _BudgetExhausted:
        complete = False
    for small in reversed(work.failing_cases):
        result = first if small is case else run(small, None)
        if result.violation is not None and result.violation.kind == work.violation_kind:
            return Shrunk(
                case=small,
                violation=result.violation,
                trace_hash=result.trace_hash,
                runs=work.runs,
                complete=complete,
            )
    raise AssertionError("the first case fails")


class _Shrinker:
    """The state of shrinking one case: the smallest failing case so far, and the runs and time left."""

    def __init__(
        self,
        case: Case,
        result: Result,
        limit: int,
        expired: Callable[[], bool],
        progress: Callable[[int, Case], None] | None,
        run: Run,
    ) -> None:
        assert result.violation is not None
        self.case = case
        self.violation_kind = result.violation.kind
        self.failing_cases = [case]
        """Each successive smallest case. Most were run without recovery, so a full run may fail
        differently.
        """
        self.result = result
        self.runs = 1
        self._max_runs = limit
        self._expired = expired
        """Returns True once the time budget is used up."""
        self._progress = progress
        self._run = run
        self._tried_digests: set[bytes] = {_digest(case)}

    def reduce(self) -> None:
        """Apply all reductions in rounds until none helps, starting with those that make runs cheaper."""
        if (workload := workload_of(self.case)) and workload.reductions:
            self._repeat(workload.reductions)
            return
        self._apply(reductions.earlier_end)
        while True:
            before = self.case
            self._make_timing_explicit()
            self._apply(reductions.no_listeners, reductions.no_delays)
            self._apply(reductions.no_listeners, reductions.later_start, reductions.only_failing_key)
            self._minimise_list("faults")
            self._apply(reductions.no_delays, reductions.earlier_end)
            self._minimise_list("operations")
            self._apply(reductions.no_delays, reductions.shorter_waits, reductions.fewer_delays)
            self._minimise_list("delays")
            self._narrow_delays()
            self._apply(reductions.merged_delays, reductions.simpler_clients, reductions.fewer_nodes)
            self._apply(reductions.milder_settings, reductions.merged_faults, reductions.gentler_faults)
            self._apply(reductions.loss_for_faults)
            if _size(self.case) == _size(before) and not self._try_lateral_changes():
                break
        self._apply(reductions.closer_operations, reductions.earlier_end, reductions.rounder_times)

    def _repeat(self, steps: Sequence[ShrinkStep]) -> None:
        before = None
        while self.case != before:
            before = self.case
            for step in steps:
                if step == "faults":
                    self._minimise_list("faults")
                else:
                    self._apply(reductions.milder_settings if step == "settings" else step)

    def _spend_run(self) -> None:
        if self.runs >= self._max_runs or self._expired():
            raise _BudgetExhausted
        self.runs += 1

    def _run_recording(self) -> Simulation:
        """Run the current case, recording its timing."""
        self._spend_run()
        return run_recording_timing(self.case)

    def _attempt(self, candidate: Case) -> bool:
        """Run `candidate` unless it was tried before. Keep it, and return True, if it fails in the
        same way.
        """
        if candidate == self.case or (digest := _digest(candidate)) in self._tried_digests:
            return False
        self._spend_run()
        self._tried_digests.add(digest)
        result = self._run(
            candidate, _skip_recovery if reductions.fails_before_recovery(self.case, self.result) else None
        )
        if result.violation is not None and result.violation.kind == self.violation_kind:
            self.case, self.result = candidate, result
            self.failing_cases.append(candidate)
        if self._progress is not None:
            self._progress(self.runs, self.case)
        return self.case is candidate

    def _apply(self, *several: Reduction) -> None:
        """Try each reduction's candidates in order.

        After a success, regenerate the candidates from the smaller case and continue at the same index.
        """
        for reduction in several:
            place = 0
            candidates = reduction(self.case, self.result)
            while (candidate := next(candidates, None)) is not None:
                if self._attempt(candidate):
                    candidates = islice(reduction(self.case, self.result), place, None)
                else:
                    place += 1

    def _minimise_list(self, name: str) -> None:
        """Delta-debug the case's field `name`: "faults", "operations" or "delays"."""

        def fails(items: Sequence[Any]) -> bool:
            return self._attempt(msgspec.structs.replace(self.case, **{name: tuple(items)}))

        minimise(getattr(self.case, name), fails)

    def _make_timing_explicit(self) -> None:
        ran = self._run_recording()
        self._attempt(reductions.with_recorded_timing(ran))
        self._apply(lambda case, _: reductions.explicit_event_faults(case, ran))
        self._apply(lambda case, _: reductions.explicit_crashes(case, ran))

    def _try_lateral_changes(self) -> bool:
        """Try changes that do not shrink the case, and return True if one lets a fault or delay be removed.

        Otherwise undo them all. Nothing is tried if at most two faults and delays are left, or if the case is
        still large.
        """
        before = self.case, self.result, list(self.failing_cases)
        faults, operations, _ = _size(self.case)
        if faults <= 2 or max(faults, operations) > reductions.MAX_INDIVIDUAL_ITEMS:
            return False
        places = len(list(reductions.lateral_changes(self.case, self.result)))
        for place in 2 * list(range(places)):
            if self._attempt(list(reductions.lateral_changes(self.case, self.result))[place]):
                self._apply(reductions.without_one_fault_or_delay, reductions.merged_delays)
                if _size(self.case)[0] < faults:
                    return True
        self.case, self.result, self.failing_cases = before
        return False

    def _narrow_delays(self) -> None:
        if 0 < len(self.case.delays) <= reductions.MAX_INDIVIDUAL_ITEMS and (
            timing := self._run_recording().cluster.network.timing
        ):
            for delay, names in timing.matched_delays.items():
                if not delay.message:
                    any(map(self._attempt, reductions.narrowed_to_message(self.case, delay, names)))
            self._minimise_list("delays")


def run_recording_timing(case: Case) -> Simulation:
    """Run a case while recording its timing, and return the finished simulation."""
    ran: list[Simulation] = []

    def attach(simulation: Simulation) -> None:
        simulation.records_timing = True
        ran.append(simulation)

    run_case(case, attach)
    return ran[0]


def _skip_recovery(simulation: Simulation) -> None:
    simulation.recovers = False


def _size(case: Case) -> tuple[int, int, int]:
    """Return the numbers of (faults and delays, operations, nodes)."""
    return len(case.faults) + len(case.delays), len(case.operations), case.nodes


def _digest(case: Case) -> bytes:
    return blake2b(msgspec.json.encode(case), digest_size=16).digest()


def minimise[Item](items: Sequence[Item], fails: Callable[[Sequence[Item]], bool]) -> list[Item]:
    """Return a subsequence of `items` that still fails and from which no single item can be removed.

    `fails` tests a subsequence. It is never called with the full list, which is assumed to fail.
    """
    items = list(items)
    if items and fails([]):
        return []
    size = len(items)
    while len(items) >= 2:
        size, before = -(-min(size, len(items)) // 2), len(items)
        start = 0
        while start < len(items):
            rest = items[:start] + items[start + size :]
            if rest and fails(rest):
                items = rest
            else:
                start += size
        if size == 1 and len(items) == before:
            break
    return items
