"""Executes the runs of a task until one fails, and shrinks the failing run."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from comity.learn.course.run import RESOURCE_LIMIT_RULE, Move, RuleViolation, Run, Step, Task
from comity.learn.course.sandboxes import Sandboxes
from comity.replica import SeededRng

SHRINKING_CALLS = 3000
"""The number of calls to the solution after which shrinking stops."""


class Grade(NamedTuple):
    """The result of grading one task."""

    task: Task
    verdict: Literal["passed", "failed", "undecided"]
    runs: int
    """The number of runs that were executed."""
    rule: str = ""
    """The name of the rule that the solution violated, "timeout" if grading timed out, or "" if it passed."""
    why: str = ""
    """An explanation of the failure."""
    steps: Sequence[Step] = ()


class Failure(NamedTuple):
    """A run in which the solution violated a rule."""

    flaw: RuleViolation
    steps: list[Step]
    moves: list[Move]
    at_end: bool
    """Whether the violation was found only by the checks at the end of the run. `moves` then omits the
    fault-free phase, which must not be shrunk.
    """


def grade(task: Task, seats: Sandboxes, seed: int = 0, effort: int = 1) -> Grade:
    """Test the solution in the sandboxes `seats` on one task. `effort` multiplies the number of runs.

    Unless grading times out, the result depends only on the solution, the seed and the effort.
    """
    runs, failure = 0, None
    try:
        seats.kill_all()
        while not failure and runs < task.runs * effort:
            runs += 1
            run = task.kind(task, seats)
            failure = _play(run, SeededRng(seed, f"{task.name} {runs}"))
            if not failure and runs % task.runs == 0:
                seats.kill_all()
                twin = task.kind(task, seats)
                failure = _play(twin, SeededRng(seed, f"{task.name} {runs}"))
                if not failure and _comparable_steps(twin) != _comparable_steps(run):
                    why = "the solution behaved differently when the run was replayed in new processes"
                    return Grade(task, "failed", runs, "determinism", why, run.steps)
        if not failure:
            return Grade(task, "passed", runs)
        failure = _shrunk(task, seats, failure)
    except TimeoutError:
        seats.close()
        if not failure:
            return Grade(task, "undecided", runs, "timeout", "grading timed out; increase --timeout")
    return Grade(task, "failed", runs, failure.flaw.rule, failure.flaw.why, failure.steps)


def _comparable_steps(run: Run) -> list[list[str]]:
    """Return a run's steps for comparison, without printed output, which may contain object addresses."""
    return [[s.words, *(each for each in s.effects if not each.startswith("prints"))] for s in run.steps]


def _play(run: Run, plan: SeededRng | list[Move], to_end: bool = True) -> Failure | None:
    """Execute a run, with random moves if `plan` is a generator and otherwise with the listed ones. Return
    its failure, if any. Unless `to_end`, skip the fault-free phase and the final checks.
    """
    moves, at_end = run.moves, False
    try:
        run.start()
        if isinstance(plan, SeededRng):
            run.attack(plan)
        else:
            for move in plan:
                run.play(move)
        if to_end:
            hostile = list(run.moves)
            run.run_fault_free_phase()
            moves, at_end = hostile, True
            run.finish()
    except RuleViolation as flaw:
        if flaw.rule == RESOURCE_LIMIT_RULE:
            run.sandboxes.close()
        return Failure(flaw, run.steps, moves, at_end)
    return None


def _shrunk(task: Task, seats: Sandboxes, failure: Failure) -> Failure:
    """Remove the adversary's moves one at a time as long as the same rule is still violated, within
    `SHRINKING_CALLS` calls to the solution.
    """
    budget, place, kept = seats.calls + SHRINKING_CALLS, 0, 0
    while failure.flaw.rule != RESOURCE_LIMIT_RULE and kept < len(failure.moves) and seats.calls < budget:
        place %= len(failure.moves)
        fewer = failure.moves[:place] + failure.moves[place + 1 :]
        other = _play(task.kind(task, seats), fewer, failure.at_end)
        if other and other.flaw.rule == RESOURCE_LIMIT_RULE:
            break
        if other and other.flaw.rule == failure.flaw.rule:
            failure, kept = other, 0
        else:
            place, kept = place + 1, kept + 1
    return failure
