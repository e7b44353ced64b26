"""A coordinator crashes: in the classical protocol others wait until it is back, in ours they go on."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from comity.cli.simulate import simulate
from comity.cli.simulate_2pc import KINDS
from comity.protocols.two_phase.classic import Coordinator, Outcome, Participant, Prepare, Vote
from comity.simulator import two_phase

SEEDS = range(300)


def test_the_command_line_knows_all_of_them() -> None:
    assert set(KINDS) == set(two_phase.KINDS)


@pytest.mark.parametrize("protocol", two_phase.KINDS)
def test_all_participants_do_it_or_none_whenever_the_coordinator_crashes(protocol: str) -> None:
    assert all(told.committed is not None for told in two_phase.run(protocol, SEEDS))


def test_only_in_the_classical_protocol_others_wait_until_the_coordinator_is_back() -> None:
    blocked = sum(told.blocked for told in two_phase.run(two_phase.CLASSIC, SEEDS))
    assert blocked > len(SEEDS) // 4
    ours = two_phase.run(two_phase.COMITY, SEEDS)
    assert max(told.waited_ms for told in ours) < two_phase.PARTICIPANT_TIMEOUT_MS + 4 * two_phase.LINK_MS[1]


def test_one_refusal_aborts_and_nobody_is_told_before_that_is_written_down() -> None:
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


def test_who_was_asked_before_he_had_voted_refuses_for_ever() -> None:
    participant = Participant(2)
    assert participant.on_inquiry() == [Outcome(False)]
    assert participant.prepare((2, 3)) == Vote(yes=False)


def test_the_command_tells_it_and_draws_it(tmp_path: Path) -> None:
    picture = tmp_path / "blocked.svg"
    application = typer.Typer()
    application.command()(simulate)
    words = ["--replication", "two-phase-classic"]
    told = CliRunner().invoke(application, [*words, "--seeds", "50", "--json"])
    assert told.exit_code == 0
    seed = json.loads(told.stdout)["first_blocked"]
    drawn = CliRunner().invoke(application, [*words, "--seed", str(seed), "--diagram", str(picture)])
    assert drawn.exit_code == 0, drawn.output
    assert picture.read_text().count("key locked") >= 3
    assert CliRunner().invoke(application, [*words, "--mutants"]).exit_code == 2


def test_transactions_are_simulated_where_no_protocol_is_named() -> None:
    application = typer.Typer()
    application.command()(simulate)
    words = ["--transactions", "--seeds", "1", "--jobs", "1", "--seconds", "1"]
    told = CliRunner().invoke(application, words)
    assert told.exit_code == 0, told.output
    assert CliRunner().invoke(application, [*words, "--replication", "chain"]).exit_code == 2
