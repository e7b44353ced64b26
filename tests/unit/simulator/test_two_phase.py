"""After a coordinator crash, classic two-phase commit blocks participants; comity's variant does not."""

import json
from functools import cache
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from comity.cli.simulate import simulate
from comity.cli.simulate_2pc import TWO_PHASE_MODES
from comity.protocols.two_phase.classic import Coordinator, Outcome, Participant, Prepare, Vote
from comity.simulator import two_phase

SEEDS = range(300)


@cache
def results_of(protocol: str):
    return tuple(two_phase.run(protocol, SEEDS))


def test_cli_lists_every_two_phase_variant() -> None:
    assert set(TWO_PHASE_MODES) == set(two_phase.SCENARIO_BY_PROTOCOL)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", two_phase.SCENARIO_BY_PROTOCOL)
def test_commit_is_atomic_whenever_coordinator_crashes(protocol: str) -> None:
    assert all(result.committed is not None for result in results_of(protocol))


@pytest.mark.slow
def test_only_classic_protocol_blocks_on_coordinator_crash() -> None:
    blocked = sum(result.blocked for result in results_of(two_phase.CLASSIC))
    assert blocked > len(SEEDS) // 4
    ours = results_of(two_phase.COMITY)
    assert (
        max(result.waited_ms for result in ours) < two_phase.PARTICIPANT_TIMEOUT_MS + 4 * two_phase.LINK_MS[1]
    )


def test_no_vote_aborts_and_outcome_is_sent_only_once_durable() -> None:
    coordinator = Coordinator((2, 3))
    assert coordinator.ask() == [(2, Prepare((2, 3))), (3, Prepare((2, 3)))]
    able, unable = Participant(2), Participant(3, able=False)
    assert able.prepare((2, 3)) == Vote(yes=True)
    assert able.locked
    assert coordinator.on_vote(2, yes=True) is None
    assert unable.prepare((2, 3)) == Vote(yes=False)
    assert coordinator.on_vote(3, yes=False) is False
    assert coordinator.on_inquiry() == []
    assert coordinator.decided(committed=False) == [(2, Outcome(False)), (3, Outcome(False))]
    assert coordinator.on_inquiry() == [Outcome(False)]


def test_participant_queried_before_voting_votes_no() -> None:
    participant = Participant(2)
    assert participant.on_inquiry() == [Outcome(False)]
    assert participant.prepare((2, 3)) == Vote(yes=False)


@pytest.mark.slow
def test_simulate_command_reports_and_draws_blocked_run(tmp_path: Path) -> None:
    picture = tmp_path / "blocked.svg"
    application = typer.Typer()
    application.command()(simulate)
    words = ["--replication", "two-phase-classic"]
    result = CliRunner().invoke(application, [*words, "--seeds", "50", "--json"])
    assert result.exit_code == 0
    seed = json.loads(result.stdout)["first_blocked"]
    drawn = CliRunner().invoke(application, [*words, "--seed", str(seed), "--diagram", str(picture)])
    assert drawn.exit_code == 0, drawn.output
    assert picture.read_text().count("key locked") >= 3
    assert CliRunner().invoke(application, [*words, "--mutants"]).exit_code == 2


@pytest.mark.slow
def test_transactions_option_works_only_with_default_mode() -> None:
    application = typer.Typer()
    application.command()(simulate)
    words = ["--transactions", "--seeds", "1", "--jobs", "1", "--seconds", "1"]
    result = CliRunner().invoke(application, words)
    assert result.exit_code == 0, result.output
    assert CliRunner().invoke(application, [*words, "--replication", "chain"]).exit_code == 2
