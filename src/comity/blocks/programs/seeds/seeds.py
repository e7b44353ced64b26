"""Runs a test on one new cluster for each seed, and explains its first failure.

The explanation runs the test again: once to see whether it repeats, and then with fewer and fewer of the
injected faults. Whatever the test changes outside its cluster, it changes each time.
"""

# ruff: noqa: SLF001

import time
import warnings
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

from comity.blocks.cluster import SimulatedCluster
from comity.blocks.programs.process.output import Output
from comity.blocks.programs.run.misses import failing_on_misses
from comity.blocks.programs.seeds.forked_seeds import Forking
from comity.blocks.programs.seeds.outcomes import Failure, Outcome
from comity.blocks.programs.seeds.report import command_lines, log_lines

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
UNFORKED = (
    "The seeds shared one process, because {}. So this one may not fail alone, if earlier ones have left "
    "something in a module."
)
COLLECTED = (
    "This seed had passed in a process of its own, so it will NOT fail alone. The test changes {}, which "
    "others may check, so the seeds then ran in one process. Create mutable state inside the test, or keep "
    "the seeds apart with the marker's fork=True."
)
UNFINISHED = "The test's time ran out before further runs could explain this failure."
MAX_EVENTS_FACTOR = 4
"""A run with fewer faults is given up once it is this much longer than the failing one."""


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
    forking: Forking | None = None
    """Gives each run a process of its own."""
    why_unforked: str | None = None

    def run(self, seeds: Iterable[int], only: Sequence[str] | None = None) -> None:
        """Raise the error of the first seed that fails, with a note that explains it.

        With `only`, the labels of the faults to inject, each seed runs just once.
        """
        __tracebackhide__ = True
        seeds = list(seeds)
        with failing_on_misses():
            passed = changed = None
            with closing(self._attempts(seeds, only)) as outcomes:
                for outcome in outcomes:
                    if outcome.failure is not None:
                        outcomes.close()  # Later seeds no longer matter.
                        raise self._explained(outcome, passed, only)
                    passed, changed = outcome, changed or outcome.changed
            # A fork has dropped what the test has collected, and someone may look for a failure there.
            for seed in seeds if changed else ():
                with warnings.catch_warnings(record=True):
                    outcome = self._attempt_here(seed, only, None)
                if outcome.failure is not None:
                    raise self._noted(outcome, [COLLECTED.format(changed)], only)

    def _explained(self, first: Outcome, passed: Outcome | None, only: Sequence[str] | None) -> BaseException:
        """Return the error of the run to report, with its note."""
        assert first.failure is not None
        outcome, remarks = first, list[str]()
        if only is None and self.may_repeat(first.failure.error):
            try:
                outcome, remarks = self._investigate(first, passed)
            except _OutOfTime:
                remarks = [UNFINISHED]
            only = None if outcome is first else outcome.labels
        if passed is not None and self.why_unforked and SAME in remarks:
            remarks.append(UNFORKED.format(self.why_unforked))
        return self._noted(outcome, remarks, only)

    def _noted(self, outcome: Outcome, remarks: list[str], only: Sequence[str] | None) -> BaseException:
        assert outcome.failure is not None
        outcome.failure.error.add_note("\n".join(self._report(outcome, remarks, only)))
        return outcome.failure.error

    def _attempts(
        self, seeds: Sequence[int], only: Sequence[str] | None, first: Outcome | None = None
    ) -> Generator[Outcome]:
        """Yield the outcomes in the order of the seeds. `first` is an earlier run of the same seed."""
        __tracebackhide__ = True
        attempt = partial(self._attempt_here, only=only, first=first)
        if self.forking is None:
            yield from map(attempt, seeds)
            return
        with closing(self.forking.outcomes(attempt, seeds)) as outcomes:
            for seed in seeds:
                try:
                    outcome = next(outcomes)
                except BaseException as error:
                    if isinstance(error, KeyboardInterrupt) or not self.may_repeat(error):  # It may hang.
                        error.add_note(f"comity: in seed {seed}. To repeat it: {self.command(seed, only)}")
                    raise
                yield outcome

    def _attempt_here(self, seed: int, only: Sequence[str] | None, first: Outcome | None) -> Outcome:
        __tracebackhide__ = True
        cluster, failure = SimulatedCluster(self.nodes, seed=seed), None
        world, links = cluster._cluster.world, cluster._loop.links
        links.selection.only = only
        if first is not None and first.event_count:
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
                failure = Failure.of(error)
        outcome = Outcome(
            seed, failure, cluster.faults(), links.selection.admitted, world.trace_hash(), world.event_count
        )
        if failure is None:
            return outcome
        return replace(outcome, commands=command_lines(links.traffic.exchanges()), log=log_lines(output))

    def _rerun(self, earlier: Outcome, only: Sequence[str] | None) -> Outcome:
        try:
            with warnings.catch_warnings(record=True):  # The first run has shown its own.
                (outcome,) = self._attempts([earlier.seed], only, earlier)
        except BaseException as error:
            if self.may_repeat(error):
                raise
            raise _OutOfTime from None
        if outcome.failure is not None and not self.may_repeat(outcome.failure.error):
            raise _OutOfTime
        return outcome

    def _investigate(self, first: Outcome, passed: Outcome | None) -> tuple[Outcome, list[str]]:
        """Return the run to report, and what further runs have shown. `passed` is an earlier seed's."""
        if difference := self._rerun(first, None).difference_from(first):
            return first, [DIFFERENT.format(difference)]
        # What a failure leaves behind can make every later run fail, with or without faults.
        if passed is not None and self._rerun(passed, None).failure is not None:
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

    def _shrink(self, first: Outcome) -> tuple[Outcome, bool]:
        """Return the run with the fewest faults that fails alike, and whether the search has ended."""
        from comity.simulator.shrinking.shrinker import minimise  # Slow to import.

        assert first.failure is not None
        smallest, signature = first, first.failure.signature
        deadline_s = time.monotonic() + self.shrink_s

        def fails(labels: Sequence[str]) -> bool:
            nonlocal smallest
            if time.monotonic() > deadline_s:
                raise _OutOfTime
            outcome = self._rerun(first, labels)
            if outcome.failure is None or outcome.failure.signature != signature:
                return False
            smallest = outcome
            return True

        try:
            minimise(first.labels, fails)
        except _OutOfTime:
            return smallest, False
        return smallest, True

    def _report(self, outcome: Outcome, remarks: list[str], only: Sequence[str] | None) -> list[str]:
        seed = outcome.seed
        count = sum(fault != "heal" for _, fault in outcome.faults)
        if count:
            lines = [f"comity: seed {seed} failed, after {count} fault{'s' if count > 1 else ''}:"]
            lines += [f"{time_s:10.3f} s  {fault}" for time_s, fault in outcome.faults]
        else:
            lines = [f"comity: seed {seed} failed{', without a fault' if outcome.event_count else ''}."]
        lines += remarks
        if commands := outcome.commands:
            lines += ["The last commands of each process, and earlier ones without a reply:", *commands]
        log = outcome.log
        if self.show_log is not None:
            self.show_log(seed, "\n".join(log))
        elif log:
            lines += ["Its log:", *log]
        return [*lines, f"To repeat it: {self.command(seed, only)}"]
