"""Convergence, the part of eventual consistency that the final reads show."""

from collections.abc import Hashable
from typing import NamedTuple

from comity.checkers.datatypes.register import WRITES
from comity.checkers.history import History, Operation, Outcome, Process
from comity.checkers.registers.describe import value_of
from comity.checkers.registers.problem import INITIAL, RegisterHistory
from comity.checkers.verdict import Status

QUIESCENCE_EVENTS = frozenset({"quiesce", "quiescent", "final"})
"""Names of nemesis events that mark quiescence: reads invoked after the last such event are final reads."""


class Convergence(NamedTuple):
    """What the final reads show."""

    status: Status
    explanation: str = ""
    witness: tuple[Operation, ...] = ()
    anomaly: str = ""


def convergence(history: History, problem: RegisterHistory) -> Convergence:
    """Check that the final reads of each key agree, and not on the initial value of a written key.

    Without a mark of quiescence, the reads after a key's last write are final. They can show convergence, but
    no violation, because the replicas might have agreed later.
    """
    mark = max((place for place, event in history.faults if event.f in QUIESCENCE_EVENTS), default=None)
    written_until: dict[Hashable, int] = {}
    acknowledged: dict[Hashable, Operation] = {}
    for o in history.operations:
        if o.f in WRITES and o.outcome is not Outcome.FAIL:
            end = o.completed or o.invoked
            written_until[o.key] = max(end, written_until.get(o.key, end))
            if o.outcome is Outcome.OK and (mark is None or end < mark):
                acknowledged[o.key] = o
    final: dict[Hashable, dict[Process, int]] = {}
    for place, o in enumerate(problem.operations):
        if not problem.is_write[place] and o.invoked > (
            written_until.get(o.key, -1) if mark is None else mark
        ):
            final.setdefault(o.key, {})[o.process] = place
    for key, reads in final.items():
        if found := _violation(problem, list(reads.values()), acknowledged.get(key)):
            if mark is not None:
                return found
            hint = "record a quiesce event once the replicas should agree, and read again"
            return Convergence(Status.UNTESTED, f"{found.explanation} so far; {hint}")
    if any(len(final.get(key, ())) > 1 for key in written_until):
        return Convergence(Status.VALID)
    return Convergence(
        Status.UNTESTED, "record a quiesce event, and then read a written key from two or more processes"
    )


def _violation(problem: RegisterHistory, reads: list[int], write: Operation | None) -> Convergence | None:
    """Check the positions of one key's final reads. `write` is an acknowledged write of that key."""
    first, source = problem.operations[reads[0]], problem.writer[reads[0]]
    subject = f"the final reads of key {first.key!r}"
    for other in reads:
        if problem.writer[other] != source:
            second = problem.operations[other]
            explanation = (
                f"{subject} disagree: process {first.process} read {value_of(first)} and process "
                f"{second.process} read {value_of(second)}"
            )
            return Convergence(Status.VIOLATION, explanation, (first, second), "divergence")
    if source == INITIAL and write is not None:
        explanation = f"{subject} miss the acknowledged write of process {write.process}"
        return Convergence(Status.VIOLATION, explanation, (write, first), "lost write")
    return None
