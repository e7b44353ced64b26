"""A replicated object keeps every acknowledged call through restarts, deploys and rollbacks."""

import pytest
from tests.support.lives.life import DEPLOYS, Life
from tests.support.lives.program import Release

from comity.blocks.replicated.protocol import membership, replay, undecided
from comity.blocks.replicated.protocol.copy import Copy
from comity.blocks.replicated.protocol.ledger import Ledger
from comity.blocks.replicated.protocol.replay import Replay
from comity.blocks.replicated.protocol.standby import Standby
from comity.blocks.replicated.values import Codec


@pytest.mark.parametrize(
    "seed", [n if n < len(DEPLOYS) else pytest.param(n, marks=pytest.mark.soak) for n in range(200)]
)
def test_acknowledged_results_hold_and_correct_copies_serve(seed):
    assert len(Life(seed).run().split()) >= 25


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.soak] if n != 3 else []) for n in range(10)]
)
def test_process_that_is_still_importing_fails_no_call_of_the_others(seed):
    Life(seed).run(["slow_import"])


@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", [n if n < 3 else pytest.param(n, marks=pytest.mark.soak) for n in range(60)])
def test_call_that_ends_every_copy_that_runs_it_is_left_out(seed, caplog):
    Life(seed).run(["bad_call"])
    assert "calls of overreach were not applied" in caplog.text


@pytest.mark.parametrize("seed", [n if n < 2 else pytest.param(n, marks=pytest.mark.soak) for n in range(40)])
def test_caller_that_returns_after_its_removal_learns_the_true_outcome(seed):
    Life(seed).run(["absent_caller"])


@pytest.mark.soak_combinations
@pytest.mark.parametrize("episode", ["faulty_everywhere", "rename_field"])
@pytest.mark.parametrize("stock", [0, 600])
@pytest.mark.parametrize("seed", [n if n < 2 else pytest.param(n, marks=pytest.mark.soak) for n in range(20)])
def test_release_that_would_change_acknowledged_values_serves_none_at_any_size(seed, stock, episode):
    life = Life(seed)
    life.release = Release(stock=stock)
    life.run([episode])


def test_same_seed_gives_same_history():
    assert Life(0).run(["restart_one"]) == Life(0).run(["restart_one"])


def ignore_recorded_outcomes(monkeypatch):
    monkeypatch.setattr(Replay, "confirm", lambda replay, step: replay._answers.extend(step.answers))


def close_without_a_snapshot(monkeypatch):
    monkeypatch.setattr(Copy, "_store_last_snapshot", lambda _: ())


def send_calls_that_others_lack(monkeypatch):
    monkeypatch.setattr(membership.Membership, "screen", lambda *_: "")


def refuse_calls_during_an_import(monkeypatch):
    monkeypatch.setattr(membership, "IMPORT_S", 0)


def outvote_slow_copies(monkeypatch):
    monkeypatch.setattr(membership, "SILENCE_S", 2)


def count_reports_of_each_restart(monkeypatch):
    join = Ledger._join

    def planted(ledger, entry):
        ballots = {index: dict(reports) for index, reports in ledger.ballots.items()}
        join(ledger, entry)
        ledger.ballots = ballots
        for member in ledger.members.values():
            member.seen = ledger.joined_index

    monkeypatch.setattr(Ledger, "_join", planted)


def stay_stopped(monkeypatch):
    monkeypatch.setattr(Copy, "_standby_after", lambda *_: None)


def wait_for_dead_copies(monkeypatch):
    monkeypatch.setattr(Standby, "_next_entry", lambda _: None)


def repeat_calls_unchecked(monkeypatch):
    monkeypatch.setattr(Standby, "_on_verdict", lambda *_: None)
    monkeypatch.setattr(Replay, "_signs_of_change", lambda *_: ())


def decode_without_new_fields(monkeypatch):
    decode = Codec.decode
    monkeypatch.setattr(Codec, "decode", lambda codec, data, written=None: decode(codec, data))


def run_calls_of_removed_callers(monkeypatch):
    plan = undecided.plan
    monkeypatch.setattr(undecided, "plan", lambda *given: [(index, False) for index, _ in plan(*given)])


def suspect_no_call(monkeypatch):
    monkeypatch.setattr(undecided, "_suspects", lambda *_: set())


def keep_effects_of_a_call_that_was_left_out(monkeypatch):
    monkeypatch.setattr(replay.Step, "is_early", property(lambda _: False, lambda *_: None))


@pytest.mark.parametrize(
    ("plant", "episode", "first_seed", "symptom"),
    [
        (
            ignore_recorded_outcomes,
            "faulty_everywhere",
            0,
            "acknowledged calls are lost|a faulty copy decided",
        ),
        (close_without_a_snapshot, "change_rule", 2, "acknowledged calls are lost|a correct copy does not"),
        (send_calls_that_others_lack, "add_method", 0, "a correct copy does not"),
        (refuse_calls_during_an_import, "slow_import", 0, "a correct copy does not serve.*lacks the class"),
        (outvote_slow_copies, "faulty_canary", 2, "a faulty copy decided|a correct copy does not"),
        (count_reports_of_each_restart, "crash_loop", 4, "one process holds up|a correct copy does not"),
        (stay_stopped, "outlast_old_code", 0, "a correct copy does not serve within"),
        (wait_for_dead_copies, "outlast_old_code", 1, "a correct copy does not serve within"),
        (repeat_calls_unchecked, "outlast_old_code", 5, "acknowledged calls are lost"),
        (run_calls_of_removed_callers, "bad_call", 1, "a bad call ends a bystander"),
        (suspect_no_call, "bad_call", 0, "a bad call ends a writer again"),
        (
            keep_effects_of_a_call_that_was_left_out,
            "absent_caller",
            1,
            "a correct copy does not|acknowledged",
        ),
        (decode_without_new_fields, "add_fields", 0, "a correct copy does not"),
    ],
)
def test_planted_bug_fails(plant, episode, first_seed, symptom, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"^({symptom})"):
        [Life(seed).run([episode]) for seed in range(first_seed, first_seed + 20)]
