"""Everything that selects or reports a workload comes from its row of the table."""

import pytest

from comity.simulator import mutants
from comity.simulator.campaign import Plan, hunt
from comity.simulator.errors import ViolationFound
from comity.simulator.extension import extended_by
from comity.simulator.mutants import Mutant
from comity.simulator.mutants.mutation import always
from comity.simulator.settings import Case
from comity.simulator.simulation import Simulation
from comity.simulator.workload_table import Workload
from comity_selftest.command import main
from comity_selftest.table import WORKLOADS


class EchoCase(Case, frozen=True, kw_only=True):
    echo: str = ""


class EchoSimulation(Simulation):
    def answer(self):
        return self.case.echo

    def _start(self):
        if self.answer() != self.case.echo:
            raise ViolationFound("reply", "the echo differs")
        super()._start()


def echo_case(seed, _):
    return EchoCase(seed=seed, nodes=1, duration_ms=100, echo="hello")


@pytest.fixture
def new_workload(monkeypatch):
    """Add a row and a mutant."""
    row = Workload(
        name="echoes",
        title="workload of echoes",
        protocols=("raft",),
        case=echo_case,
        mutant_case=echo_case,
        owns=lambda case: isinstance(case, EchoCase),
        simulation=EchoSimulation,
    )
    bug = (EchoSimulation, "answer", always(""))
    mutant = Mutant(name="silent", wrong="", rule="", replacements=(bug,), workload="echoes")
    monkeypatch.setitem(WORKLOADS, row.name, row)
    monkeypatch.setitem(mutants.INCLUDED, mutant.name, mutant)


def simulate(capsys, *words):
    with pytest.raises(SystemExit) as end:
        main(words)
    return end.value.code, " ".join("".join(capsys.readouterr()).split())


def test_new_workload_gets_its_options(new_workload, capsys, monkeypatch):
    plans = []
    monkeypatch.setattr(
        "comity.cli.simulate_report.Simulations.campaign", lambda _, plan, __: plans.append(plan)
    )
    for words in ((), ("--echoes",), ("--no-echoes",)):
        assert simulate(capsys, *words)[0] == 0
    default, alone, without = plans
    assert "echoes" in default.also
    assert alone.case(4) == echo_case(4, None)
    assert set(without.also) == set(default.also) - {"echoes"}
    assert "Run only the workload of echoes" in simulate(capsys, "--help")[1]
    assert "--echoes cannot be combined with" in simulate(capsys, "--echoes", "--crowd")[1]
    assert "--echoes requires raft" in simulate(capsys, "--echoes", "--replication", "chain")[1]


def test_new_workload_catches_its_mutant_and_is_named_by_the_violation(new_workload):
    found = hunt("silent", seeds=1, healthy=1)
    assert (found.seed, found.healthy, found.violation.workload) == (0, {}, "echoes")
    plan = Plan(also=("echoes",))
    assert [plan.failing_case(0, found.violation)] == [*plan.further_cases(0)] == [echo_case(0, None)]


def test_plan_rejects_an_unknown_workload():
    for fields in ({"only": "crowds"}, {"also": ("crowd", "crowds")}):
        with pytest.raises(ValueError, match="unknown workload 'crowds'; choose from generated, crowd"):
            Plan(**fields)


def test_plan_without_an_extension_says_where_the_workloads_are():
    with extended_by(""), pytest.raises(ValueError, match=r"'crowd'; .* `python -m comity_selftest`"):
        Plan(only="crowd")
