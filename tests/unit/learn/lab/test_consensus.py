"""The FLP lab: its protocols are correct, its adversary is fair, and its bivalence checks are sound."""

import pytest
from msgspec.structs import replace

from comity.learn.lab.adversary import Bivalent, Witnesses
from comity.learn.lab.cores import NODES, BenOr, ChandraToueg, Deterministic, Message, Raft, Rounds
from comity.learn.lab.flp import EXPERIMENTS, MAX_WAIT_STEPS, Run, replay
from comity.learn.lab.system import Event, Refuted, System
from comity.replica import SeededRng


def crash_one(core: type[Rounds | Raft], seeds: int) -> None:
    """Deliver in random order, crash a node and lose some of its messages; the other nodes must decide."""
    for seed in range(seeds):
        stream = SeededRng(seed, "order")
        system = System(core, [stream.below(2) for _ in NODES], seed, even=False)
        for _ in range(stream.below(40)):
            if system.pending:
                system.step(stream.pick(system.pending))
        dead = stream.pick(NODES)
        system.pending = [each for each in system.pending if each.sender != dead or stream.chance(0.3)]
        for _ in range(500):
            if {*system.decisions, dead} == set(NODES):
                break
            events = [each for each in system.pending if each.target != dead]
            system.step(stream.pick([each for each in events if each.message is not None] or [min(events)]))
        else:
            pytest.fail(f"no decision with seed {seed}")


@pytest.mark.slow_after_first
@pytest.mark.parametrize("core", [Deterministic, BenOr, ChandraToueg, Raft])
def test_survivors_of_a_crash_decide_and_all_agree_on_an_input(core: type[Rounds | Raft]) -> None:
    crash_one(core, 50 if core is Raft else 600)


class IgnoresProposals(Deterministic):
    def adopt(self, proposed: list[int]) -> int:
        return self.coin()


class IgnoresAge(ChandraToueg):
    def latest_estimate(self, estimates: list[Message]) -> Message:
        return estimates[0]


@pytest.mark.parametrize("core", [IgnoresProposals, IgnoresAge])
def test_crash_runs_catch_core_that_ignores_possibly_decided_value(core: type[Rounds]) -> None:
    with pytest.raises(Refuted):
        crash_one(core, 600)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "steps"),
    [("deterministic", 500), ("coins-foreseen", 200), ("detector-wrong", 200), ("raft-unbounded", 80)],
)
def test_every_step_is_bivalent_and_last_witnesses_replay(name: str, steps: int) -> None:
    adversary = Bivalent()
    run = Run(EXPERIMENTS[name], 1, adversary).play(steps)
    assert (run.undecided_steps, run.bivalent_steps, run.overruled_choices) == (steps, steps, 0)
    assert run.longest_delay < 70
    assert {event.target for event in run.schedule[-30:]} == set(NODES)
    for bit in (0, 1):
        assert list(replay(run, adversary.witnesses[bit])[0].values()) == [bit]


def test_false_witness_is_not_counted_as_bivalent() -> None:
    class Liar(Bivalent):
        @property
        def witnesses(self) -> Witnesses:
            return dict.fromkeys((0, 1), super().witnesses.get(0, []))

    run = Run(EXPERIMENTS["deterministic"], 0, Liar()).play(20)
    assert (run.undecided_steps, run.bivalent_steps) == (20, 0)


@pytest.mark.slow
def test_withheld_message_is_measured_and_eventually_delivered() -> None:
    def unfair(system: System) -> Event:
        return min(each for each in system.pending if each.message is None)

    run = Run(EXPERIMENTS["raft-unbounded"], 0, unfair)
    assert (run.play(50).longest_delay, run.overruled_choices) == (49, 0)
    assert any(each.message is not None for each in run.play(MAX_WAIT_STEPS + 2).schedule)
    assert run.overruled_choices == 1


@pytest.mark.slow
@pytest.mark.parametrize(("name", "seeds"), [("coins", 10), ("detector", 10), ("raft", 2)])
def test_flp_workaround_decides_only_once_its_assumption_holds(name: str, seeds: int) -> None:
    for seed in range(seeds):
        run = Run(EXPERIMENTS[name], seed, Bivalent()).play(1000)
        assert run.decided
        assert run.undecided_steps >= (run.stabilization_step or 0)


@pytest.mark.slow
def test_raft_needs_random_timeouts_to_decide_under_bounded_delays() -> None:
    fixed = EXPERIMENTS["raft-fixed"]
    assert Run(fixed, 0, Bivalent()).play(100).undecided_steps == 100
    assert Run(replace(fixed, core=Raft), 0, Bivalent()).play(100).decided
