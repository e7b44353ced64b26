"""Every probe of the generated workload gets its reply in a cluster without faults."""

from __future__ import annotations

import pytest

from comity.simulator.commands.steps import command
from comity.simulator.generate import run_case
from comity.simulator.rounds import probes
from comity.simulator.settings import Case, Round, Session


def violation_of(*sessions: Session) -> str:
    rounds = tuple(Round(at_ms=at, sessions=(session,)) for at, session in enumerate(sessions))
    violation = run_case(Case(seed=1, nodes=3, rounds=rounds)).violation
    return violation.detail if violation else ""


def test_probes_that_run_beside_the_workload_get_their_replies() -> None:
    assert violation_of(*probes.BESIDE) == ""


@pytest.mark.soak
@pytest.mark.parametrize("number", range(len(probes.ALONE)))
def test_probe_that_runs_alone_gets_its_reply(number: int) -> None:
    assert violation_of(probes.ALONE[number]) == ""


def test_probe_with_another_reply_is_a_violation() -> None:
    probe = Session(node=1, steps=(command("ECHO", "a"),), is_checked=False, last_reply="$b")
    assert violation_of(probe) == "ECHO a ends with $a, and not $b"
