"""Reductions for a case of the generated workload. Each yields smaller candidates, the boldest first."""

from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from comity.simulator.settings import Case, Round, Session
from comity.simulator.simulation import Result
from comity_selftest.commands.shrinking import smaller


def _fewer[Item](items: Sequence[Item]) -> Iterator[tuple[Item, ...]]:
    """Yield `items` without all of them, without each half, and so on, the later ones first."""
    size = len(items)
    while size:
        for at in reversed(range(0, len(items), size)):
            yield (*items[:at], *items[at + size :])
        size //= 2


def _with_round(case: Case, at: int, **changes: Any) -> Case:
    return replace(
        case, rounds=(*case.rounds[:at], replace(case.rounds[at], **changes), *case.rounds[at + 1 :])
    )


def fewer_rounds(case: Case, result: Result) -> Iterator[Case]:
    """Remove rounds with their faults. The next round inherits the setup of a removed one."""
    ends = [*(each.at_ms for each in case.rounds[1:]), case.duration_ms + 1]
    until_failure = tuple(range(min(result.rounds, len(case.rounds))))
    for kept in filter(None, (until_failure, until_failure[-1:], *_fewer(until_failure))):
        rounds: list[Round] = []
        for after, at in zip((-1, *kept), kept, strict=False):
            setup = tuple(step for each in case.rounds[after + 1 : at + 1] for step in each.setup)
            rounds.append(replace(case.rounds[at], setup=setup))
        faults = (
            each for each in case.faults for at in kept if case.rounds[at].at_ms <= each.at_ms < ends[at]
        )
        yield replace(case, rounds=tuple(rounds), faults=tuple(faults))


def fewer_sessions(case: Case, result: Result) -> Iterator[Case]:
    """Remove sessions. An empty one holds the place of each, so that the others keep their timing."""
    for at, each in enumerate(case.rounds):
        for kept in _fewer([session for session in each.sessions if session.steps]):
            sessions = (one if one in kept else Session(node=one.node, steps=()) for one in each.sessions)
            yield _with_round(case, at, sessions=tuple(sessions))


def simpler_steps(case: Case, result: Result) -> Iterator[Case]:
    """Remove or simplify the steps of each session."""
    for at, each in enumerate(case.rounds):
        for place, session in enumerate(each.sessions):
            for steps in () if session.last_reply else smaller(session.steps):
                changed = replace(session, steps=tuple(steps))
                yield _with_round(
                    case, at, sessions=(*each.sessions[:place], changed, *each.sessions[place + 1 :])
                )


def fewer_steps(case: Case, result: Result) -> Iterator[Case]:
    """Remove steps of each session. The others keep their words, so that written values stay unique."""
    for at, each in enumerate(case.rounds):
        for place, session in enumerate(each.sessions):
            for steps in _fewer(session.steps):
                changed = replace(session, steps=steps)
                yield _with_round(
                    case, at, sessions=(*each.sessions[:place], changed, *each.sessions[place + 1 :])
                )


def less_setup(case: Case, result: Result) -> Iterator[Case]:
    """Remove what the operator does. SCRIPT LOAD stays, because the model expects the script to be cached."""
    for at, each in enumerate(case.rounds):
        for step in each.setup:
            if getattr(step, "words", ("",))[0] not in ("SCRIPT", "ACL"):
                yield _with_round(case, at, setup=tuple(other for other in each.setup if other is not step))


def fewer_thresholds(case: Case, result: Result) -> Iterator[Case]:
    """Give thresholds their usual values."""
    for kept in _fewer(list(case.settings.thresholds.items())):
        yield replace(case, settings=replace(case.settings, thresholds=dict(kept)))
