"""The sizing benchmark reports each missed goal, and never reports an incomplete run as a success."""

from dataclasses import replace

import pytest
from benchmarks.sizing import data
from benchmarks.sizing.data import SAMPLE_KEYS, DataSet, WrongData, sample
from benchmarks.sizing.plan import Plan
from benchmarks.sizing.report import (
    MIB,
    STEPS,
    Measurement,
    Memory,
    markdown,
    medians,
    missed_goals,
)

MACHINE = {"cores": 2, "processor": "test", "memory_gib": 8, "python": "3.11"}
AT_LIMIT = {"node 1": Memory(64 * MIB, 64 * MIB), "node 2": Memory(MIB, 64 * MIB)}
RESULTS = [
    Measurement(keys, step, seconds, MIB, AT_LIMIT, cpu_seconds=seconds + 1)
    for keys, seconds in ((100, 1.0), (1000, 12.0))
    for step in STEPS
]


def test_results_at_the_limits_meet_the_goals() -> None:
    page = markdown(RESULTS, [100, 1000], MACHINE)
    assert "| split | 1.0 s | 12.0 s | 12.0 | 2.0 s | 13.0 s | 6.5 |" in page
    assert "| split | nodes | 64 MiB | 64 MiB | 64 MiB |" in page
    assert "All goals were met." in page


def test_slow_large_or_failed_step_misses_a_goal() -> None:
    too_large = {"restore": Memory(MIB + 1, MIB)}
    for change in ({"seconds": 12.1}, {"memory": too_large}, {"error": "data:7 is missing"}):
        (missed,) = missed_goals([*RESULTS[:-1], replace(RESULTS[-1], **change)])
        assert missed.startswith("restore")


def test_repeated_runs_give_the_median_time_the_highest_memory_and_any_failure() -> None:
    runs = [
        Measurement(1, "load", seconds, memory={"node": Memory(peak, 0)})
        for seconds, peak in ((9.0, 5), (1.0, 7), (2.0, 6))
    ]
    assert medians(runs) == [Measurement(1, "load", 2.0, memory={"node": Memory(7, 0)})]
    failed = Measurement(1, "load", error="lost a key")
    assert medians([*runs, failed]) == [failed]


def test_samples_are_repeatable_differ_by_step_and_cover_a_small_data_set() -> None:
    first = sample(10 * SAMPLE_KEYS, "load")
    assert len(set(first)) == SAMPLE_KEYS
    assert max(first) > 9 * SAMPLE_KEYS
    assert sample(50, "load") == sample(50, "load") != sample(50, "split")
    assert sorted(sample(50, "load")) == list(range(50))


def test_page_of_an_interrupted_run_says_so() -> None:
    page = markdown(RESULTS[:7], [100, 1000], MACHINE)
    assert "| split | 1.0 s | - | - |" in page
    assert "The run is incomplete." in page


def test_key_that_lacks_its_last_write_is_wrong(monkeypatch) -> None:
    keys = DataSet(3)
    stored = [keys.write_of(number)[2] for number in range(3)]
    monkeypatch.setattr(data, "_execute", lambda _, commands: [[*stored] for _ in commands])
    keys.compare(None, range(3))
    keys.versions[2] = 1
    with pytest.raises(WrongData, match="data:0000000002 is wrong"):
        keys.compare(None, range(3))


@pytest.mark.parametrize("steps", ["backup", "load import", "load restore", "load backup split reboot"])
def test_steps_in_an_impossible_order_are_refused(steps) -> None:
    with pytest.raises(ValueError, match="step"):
        Plan(steps.split(), 100, False, False, False, False, 1.0, None, 0)
