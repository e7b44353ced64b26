"""Register consistency checkers agree with brute force on small histories and work on large ones."""

import random

import pytest
from tests.support.checkers.register_anomalies import PLANTS
from tests.unit.checkers.registers.brute_force import MODELS, holds
from tests.unit.checkers.registers.random_registers import random_history, read_write_chain_history
from tests.unit.checkers.registers.real_time_brute_force import holds as holds_in_real_time

from comity.checkers import Event, EventType, History, Limits, Semantics, Status, analyse, registers
from comity.checkers.models import IMPLIES, OPT_IN_MODELS, weaker_than

SMALL = range(3_000)


def agree(seed: int) -> None:
    agree_on(random_history(seed, reuse=seed % 4 == 3, quiesce=seed % 5 == 4), seed)


def shows_convergence(history: History) -> bool:
    """Whether the final reads of each key agree on a write, and two processes made those of a written key."""
    found = False
    for key in history.all_keys():
        writes = [o for o in history.operations if (o.f, o.key) == ("write", key) and o.outcome != "fail"]
        ends = [place for place, _ in history.faults] or [o.completed or o.invoked for o in writes]
        last = {
            o.process: o.result
            for o in history.operations
            if (o.f, o.key, o.outcome) == ("read", key, "ok") and all(o.invoked > end for end in ends)
        }
        is_lost = None in last.values() and any(
            o.outcome == "ok" and o.completed <= max(ends) for o in writes
        )
        if is_lost or len(set(last.values())) > 1:
            return False
        found |= len(last) > 1 and bool(writes)
    return found


def agree_on(history: History, seed: int) -> None:
    verdicts = registers.check(history, registers.MODELS, Semantics(), Limits())
    truth = {model: holds(history, model) for model in MODELS}
    truth |= {model: holds_in_real_time(history, model) for model in OPT_IN_MODELS}
    for model in registers.MODELS:
        expected = Status.VALID if truth[model] else Status.VIOLATION
        if model == "eventual" and truth[model] and not shows_convergence(history):
            expected = Status.UNTESTED
        assert verdicts[model].status is expected, (seed, model, verdicts[model].explanation)
    marked = bool(history.faults)
    for model, valid in truth.items():
        for weaker in weaker_than(model):
            if valid and not (weaker == "eventual" and marked):
                assert truth[weaker], f"seed {seed}: {model} without {weaker}"


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("block", range(6))
def test_every_model_agrees_with_brute_force_and_implies_weaker_models(block: int) -> None:
    for seed in SMALL[block::6]:
        agree(seed)


@pytest.mark.slow
def test_checkers_agree_with_brute_force_on_read_write_chains() -> None:
    for seed in range(200):
        agree_on(read_write_chain_history(seed), seed)


def writes_follow_reads_status(*steps: tuple[int, str, str, int]) -> Status:
    """Return the writes-follow-reads status of non-overlapping (process, f, key, value) operations."""
    events = [
        event
        for process, f, key, value in steps
        for event in (
            Event(process, EventType.INVOKE, f, key, value if f == "write" else None),
            Event(process, EventType.OK, f, key, value),
        )
    ]
    return analyse(History.of(events), "register").models["writes-follow-reads"]


def test_reading_a_write_and_then_its_predecessor_violates_writes_follow_reads() -> None:
    chain = [(1, "write", "x", 1), (2, "read", "x", 1), (2, "write", "x", 2)]
    assert writes_follow_reads_status(*chain, (3, "read", "x", 2), (3, "read", "x", 1)) is Status.VIOLATION
    assert writes_follow_reads_status(*chain, (3, "read", "x", 1), (3, "read", "x", 2)) is Status.VALID
    # The same holds transitively, when the reader saw only a write that follows the second one.
    further = [*chain, (4, "read", "x", 2), (4, "write", "y", 3), (3, "read", "y", 3)]
    assert writes_follow_reads_status(*further, (3, "read", "x", 1)) is Status.VIOLATION
    assert writes_follow_reads_status(*further, (3, "read", "x", 2)) is Status.VALID


@pytest.mark.soak
@pytest.mark.parametrize("block", range(50))
def test_every_model_agrees_with_brute_force_on_more_histories(block: int) -> None:
    for seed in range(10_000 + block * 1_000, 11_000 + block * 1_000):
        agree(seed)
        agree_on(read_write_chain_history(seed), seed)


class Store:
    """A sequentially consistent store with lagging replicas, keys x0 to x9 and unique values."""

    def __init__(self, seed: int, operations: int) -> None:
        self.random = random.Random(seed)
        self.events: list[Event] = []
        log: list[tuple[str, int]] = []
        replicas: list[tuple[dict[str, int], int]] = [
            ({}, 0) for _ in range(6)
        ]  # Each replica's values and applied log length.
        for number in range(operations):
            process = self.random.randrange(6)
            values, upto = replicas[process]
            key = f"x{self.random.randrange(10)}"
            if self.random.random() < 0.4:
                log.append((key, number))
                upto = self._catch_up(values, log, upto, len(log))
                self.add(process, "write", key, number, number)
            else:
                upto = self._catch_up(values, log, upto, self.random.randint(upto, len(log)))
                self.add(process, "read", key, None, values.get(key))
            replicas[process] = (values, upto)

    def _catch_up(self, values: dict[str, int], log: list[tuple[str, int]], start: int, end: int) -> int:
        values.update(log[start:end])
        return end

    def add(self, process: int, f: str, key: str, value: int | None, result: int | None) -> None:
        self.events.append(Event(process, EventType.INVOKE, f, key, value))
        self.events.append(Event(process, EventType.OK, f, key, result))


@pytest.mark.slow
def test_large_history_with_lagging_replicas_is_sequential_but_not_linearizable() -> None:
    history = History.of(Store(1, 10_000).events)
    analysis = analyse(history, "register")
    assert analysis.models["linearizable"] is Status.VIOLATION
    assert analysis.strongest == ["sequential", "eventual"] or analysis.strongest == ["sequential"]


@pytest.mark.slow
@pytest.mark.parametrize("model", PLANTS)
def test_injected_violation_in_large_history_is_located(model: str) -> None:
    store = Store(2, 10_000)
    before = len(store.events) // 2
    for planted in PLANTS[model]:
        store.add(*planted)
    verdict = registers.check(History.of(store.events), [model], Semantics(), Limits())[model]
    assert verdict.status is Status.VIOLATION
    named = {operation.index for operation in verdict.witness}
    assert named
    assert named <= set(range(before, before + len(PLANTS[model]))), verdict.explanation
    assert before + len(PLANTS[model]) - 1 in named or model == "causal-convergence"


def test_implied_models_are_all_defined() -> None:
    for model, weaker in IMPLIES.items():
        assert all(name in IMPLIES for name in weaker), model


def test_expired_deadline_leaves_every_model_unknown() -> None:
    history = History.of(Store(3, 2_000).events)
    verdicts = registers.check(history, registers.MODELS, Semantics(), Limits(clock_ns=lambda: 10), 5)
    assert {verdict.status for verdict in verdicts.values()} == {Status.UNKNOWN}
