"""Runs a test on one new cluster for each seed, and explains its first failure.

The explanation runs the test again: once to see whether it repeats, and then with fewer and fewer of the
injected faults. Whatever the test changes outside its cluster, it changes each time.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import re
import time
import traceback
import warnings
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from comity.blocks.cluster import SimulatedCluster
from comity.blocks.programs.misses import warning_of_misses
from comity.blocks.programs.output import Output
from comity.blocks.programs.report import command_lines, log_lines
from comity.blocks.programs.traffic import Exchange

SHRINK_S = 20
SAME = "A second run of this seed was the same."
DIFFERENT = (
    "A second run of this seed was DIFFERENT: {}. The test depends on something that the seed does not "
    "decide, such as state from an earlier seed, the order of a set, or a file."
)
SPOILED = (
    "Seed {} had passed, but FAILED when it ran again. The test depends on state that earlier runs leave "
    "behind, such as a module's variable or a file."
)
UNFINISHED = "The test's time ran out before further runs could explain this failure."
MAX_EVENTS_FACTOR = 4
"""A run with fewer faults is given up once it is this much longer than the failing one."""


@dataclass
class _Outcome:
    seed: int
    error: BaseException | None
    faults: list[tuple[float, str]]
    labels: list[str]
    """The injected faults that took effect."""
    trace: str
    event_count: int
    exchanges: list[Exchange]
    output: Output

    @property
    def verdict(self) -> str:
        if self.error is None:
            return "it passed"
        message = re.sub(r"0x[0-9a-f]+", "0x...", str(self.error).partition("\n")[0])
        return f"it raised {type(self.error).__name__}: {message}"

    def difference_from(self, first: _Outcome) -> str | None:
        if self.verdict != first.verdict:
            return self.verdict
        if (self.trace, self.faults) != (first.trace, first.faults):
            return "it failed alike, but after other events"
        return None


def _signature(error: BaseException) -> object:
    """Return what failures of one kind share: type, line and, except for an assertion's values, wording."""
    if isinstance(error, BaseExceptionGroup):
        return frozenset(map(_signature, error.exceptions))
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    wording = "" if isinstance(error, AssertionError) else str(error).partition("\n")[0]
    return type(error).__qualname__, tuple(places), re.sub(r"0x[0-9a-f]+|\d+", "0", wording)


class _OutOfTime(Exception):
    """No further run may begin."""


@dataclass
class SeededTest:
    """`failures` are the exceptions that a seed explains.

    `command` gives what repeats a seed, with the labelled faults or else with all. `show_log` takes the
    failing seed and its log, which is otherwise a part of the error's note.
    """

    test: Callable[[SimulatedCluster], object]
    nodes: int
    failures: tuple[type[BaseException], ...]
    command: Callable[[int, Sequence[str] | None], str]
    may_repeat: Callable[[BaseException], bool]
    shrink_s: float = SHRINK_S
    """The real time after which no further run with fewer faults begins."""
    show_log: Callable[[int, str], None] | None = None
    reads_output: bool = False
    """Whether the test reads what it prints, so that further runs must print too."""

    def run(self, seeds: Iterable[int], only: Sequence[str] | None = None) -> None:
        """Raise the error of the first seed that fails, with a note that explains it.

        With `only`, the labels of the faults to inject, each seed runs just once.
        """
        __tracebackhide__ = True
        passed = None
        with warning_of_misses():
            for seed in seeds:
                outcome = self._attempt(seed, only)
                if outcome.error is not None:
                    raise self._explained(outcome, passed, only)
                passed = outcome

    def _explained(
        self, first: _Outcome, passed: _Outcome | None, only: Sequence[str] | None
    ) -> BaseException:
        """Return the error of the run to report, with its note."""
        assert first.error is not None
        outcome, remarks = first, list[str]()
        if only is None and self.may_repeat(first.error):
            try:
                outcome, remarks = self._investigate(first, passed)
            except _OutOfTime:
                remarks = [UNFINISHED]
            only = None if outcome is first else outcome.labels
        assert outcome.error is not None
        outcome.error.add_note("\n".join(self._report(outcome, remarks, only)))
        return outcome.error

    def _attempt(self, seed: int, only: Sequence[str] | None, first: _Outcome | None = None) -> _Outcome:
        __tracebackhide__ = True
        cluster, failure = SimulatedCluster(self.nodes, seed=seed), None
        world, links = cluster._cluster.world, cluster._loop.links
        links.selection.only = only
        if first is not None:
            world.max_events = MAX_EVENTS_FACTOR * first.event_count
        is_quiet = first is not None and not self.reads_output
        output = Output(lambda: cluster.now_s, lambda: links.traffic.is_frozen, is_quiet=is_quiet)
        with output.collected():
            try:
                self.test(cluster)
            except BaseException as error:
                # Not even a skip in a later run may hide the failure.
                if isinstance(error, KeyboardInterrupt) or not (first or isinstance(error, self.failures)):
                    raise
                failure = error
        return _Outcome(
            seed,
            failure,
            cluster.faults(),
            links.selection.admitted,
            world.trace_hash(),
            world.event_count,
            links.traffic.exchanges(),
            output,
        )

    def _rerun(self, earlier: _Outcome, only: Sequence[str] | None) -> _Outcome:
        with warnings.catch_warnings(record=True):  # The first run has shown its own.
            outcome = self._attempt(earlier.seed, only, earlier)
        if outcome.error is not None and not self.may_repeat(outcome.error):
            raise _OutOfTime
        return outcome

    def _investigate(self, first: _Outcome, passed: _Outcome | None) -> tuple[_Outcome, list[str]]:
        """Return the run to report, and what further runs have shown. `passed` is an earlier seed's."""
        if difference := self._rerun(first, None).difference_from(first):
            return first, [DIFFERENT.format(difference)]
        # What a failure leaves behind can make every later run fail, with or without faults.
        if passed is not None and self._rerun(passed, None).error is not None:
            return first, [SPOILED.format(passed.seed)]
        if not first.labels or self.shrink_s <= 0:
            return first, [SAME]
        small, is_complete = self._shrink(first)
        if small is not first and (difference := self._rerun(first, small.labels).difference_from(small)):
            return first, [f"With fewer faults: {DIFFERENT.format(difference)}"]
        count, total = len(small.labels), len(first.labels)
        if not count:
            remark = "It also fails without the seed's injected faults, so they are left out."
        elif not is_complete:
            remark = f"Shrinking ran out of time, with {count} of the seed's {total} injected faults left."
        elif count < total:
            remark = f"It needs {count} of the seed's {total} injected faults, so the others are left out."
        else:
            remark = "It needs every injected fault."
        if small.verdict != first.verdict:
            remark += f"\nWith all of them, {first.verdict}"
        return small, [remark, SAME]

    def _shrink(self, first: _Outcome) -> tuple[_Outcome, bool]:
        """Return the run with the fewest faults that fails alike, and whether the search has ended."""
        from comity.simulator.shrinking.shrinker import minimise  # Slow to import.

        assert first.error is not None
        smallest, signature = first, _signature(first.error)
        deadline_s = time.monotonic() + self.shrink_s

        def fails(labels: Sequence[str]) -> bool:
            nonlocal smallest
            if time.monotonic() > deadline_s:
                raise _OutOfTime
            outcome = self._rerun(first, labels)
            if outcome.error is None or _signature(outcome.error) != signature:
                return False
            smallest = outcome
            return True

        try:
            minimise(first.labels, fails)
        except _OutOfTime:
            return smallest, False
        return smallest, True

    def _report(self, outcome: _Outcome, remarks: list[str], only: Sequence[str] | None) -> list[str]:
        seed = outcome.seed
        count = sum(fault != "heal" for _, fault in outcome.faults)
        if count:
            lines = [f"comity: seed {seed} failed, after {count} fault{'s' if count > 1 else ''}:"]
            lines += [f"{time_s:10.3f} s  {fault}" for time_s, fault in outcome.faults]
        else:
            lines = [f"comity: seed {seed} failed, without a fault."]
        lines += remarks
        if commands := command_lines(outcome.exchanges):
            lines += ["The last commands of each process, and earlier ones without a reply:", *commands]
        log = log_lines(outcome.output)
        if self.show_log is not None:
            self.show_log(seed, "\n".join(log))
        elif log:
            lines += ["Its log:", *log]
        return [*lines, f"To repeat it: {self.command(seed, only)}"]
