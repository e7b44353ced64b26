"""What the benchmarks run: the choice of rows and systems, the order of turns, YCSB's keys and the report."""

import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[3]))

from benchmarks import programs, report, rows, targets, throughput, ycsb
from benchmarks.load import Load
from benchmarks.programs import NotInstalled
from benchmarks.rows import Row
from benchmarks.systems import System


def selected(names, systems=None, **options):
    return {row.name: row.systems for row in rows.select(names, systems, **options)}


def test_group_runs_only_its_own_systems_unless_others_are_given():
    assert selected(["types"])["zadd64"] == ("comity", "release")
    assert selected(["types"], ["comity", "valkey", "etcd"])["zadd64"] == ("comity", "valkey")
    assert selected(["zadd64"], ["comity"], before=True) == {"zadd64": ("comity", "before")}
    assert selected(["etcd", "pipelined", "follower"])["set64"] == ("comity", "etcd")
    assert selected(["failover"]) == {}
    assert selected(None) == {row.name: row.systems for row in rows.ROWS}


@pytest.mark.parametrize(
    ("name", "goals"),
    [("etcd", 4), ("follower", 2), ("types", 6), ("pipelined", 2), ("modes", 14), ("bullmq", 1)],
)
def test_one_name_measures_everything_that_its_goals_need(name, goals):
    cells = {
        row: {each: {"per_second": 1.0} for each in systems} for row, systems in selected([name]).items()
    }
    results = targets.evaluate({"throughput": cells})
    assert len([each for each in results if each.measured is not None and each.unit == "x"]) == goals


@pytest.mark.parametrize(("jobs_per_second", "reached"), [(1000, True), (990, False)])
def test_bullmq_goal_compares_times(jobs_per_second, reached):
    cells = {"comity": {"per_second": jobs_per_second}, "valkey": {"per_second": 5000}}
    results = targets.evaluate({"throughput": {"bullmq": cells}})
    assert [each.reached for each in results if each.measured is not None] == [reached]


class Recorder(System):
    """A system that records its calls, and handles 1,000 operations a second."""

    def __init__(self, name, calls):
        self.name, self.calls = name, calls
        super().__init__()

    def version(self):
        return self.name

    def start(self):
        if self.name == "absent":
            raise NotInstalled("absent (Debian: absent)")
        self.calls.append((self.name, "start"))

    def run(self, row, operations):
        if row == "unavailable":
            raise NotInstalled("its generator")
        self.calls.append((self.name, row, operations))
        return Load(operations, 1000.0, 1.0, 2.0)


def test_systems_start_once_and_take_turns_in_each_stage(monkeypatch):
    monkeypatch.setattr(throughput.os, "sync", lambda: None)
    calls, names = [], ("a", "absent", "b")
    run = throughput.Throughput(2, 3.0, print, {name: partial(Recorder, name, calls) for name in names})
    table = [
        Row("late", "", ("b",), operations=77, stage=1),
        Row("x", "", names),
        Row("unavailable", "", names),
    ]
    run.run(table, names)
    assert calls == [
        *[("a", "start"), ("b", "start"), ("a", "x", 512), ("b", "x", 512)],
        *[("a", "x", 3000), ("b", "x", 3000), ("b", "x", 3000), ("a", "x", 3000)],
        *[("b", "late", 512), ("b", "late", 77), ("b", "late", 77)],
    ]
    assert set(run.skipped) == {"absent", "unavailable"}
    assert len(run.summaries(table)["x"]["a"]["rounds"]) == 2


@pytest.mark.parametrize(("workload", "updates"), [("ycsb_a", 0.5), ("ycsb_b", 0.05)])
def test_ycsb_operations_are_zipfian_with_the_stated_mix(workload, updates):
    count = 50_000
    sequence = ycsb.operations(workload, count, seed=1)
    assert sum(update for update, _ in sequence) / count == pytest.approx(updates, rel=0.06)
    total = sum(rank**-0.99 for rank in range(1, ycsb.RECORDS + 1))
    popular = [times / count for _, times in Counter(record for _, record in sequence).most_common(3)]
    assert popular == pytest.approx([rank**-0.99 / total for rank in (1, 2, 3)], rel=0.1)
    assert ycsb.operations(workload, 50, seed=1) == ycsb.operations(workload, 50, seed=1)
    assert ycsb.operations(workload, 50, seed=1) != ycsb.operations(workload, 50, seed=2)


def test_report_has_ratios_and_cpu_in_microseconds():
    def cell(per_second, cpu_s):
        return {"per_second": per_second, "p50_ms": 1.0, "p99_ms": 2.0, "cpu_s_per_100k": cpu_s}

    document = {
        "command": "make bench",
        "machine": {"processor": "CPU", "cores": 2, "kernel": "6", "python": "3.11"},
        "throughput": {"set64": {"comity": cell(7000, 6.5), "etcd": cell(2000, 21.8)}},
        "targets": [],
    }
    lines = report.markdown({"set64": "SET"}, document).splitlines()
    assert "| SET | 3.5 |" in lines
    assert "| SET | comity | 7,000 | 1.00 | 2.00 | 65 |  |" in lines
    assert "|  | etcd | 2,000 | 1.00 | 2.00 | 218 | 3.50 |" in lines


def test_failed_installation_is_repeated_and_successful_one_is_not(monkeypatch, tmp_path):
    monkeypatch.setattr(programs, "CACHE", tmp_path)

    def interrupted(folder):
        (folder / "partial").mkdir(parents=True)
        raise NotInstalled("no network")

    with pytest.raises(NotInstalled):
        programs.cached("tool", interrupted)
    assert not (programs.cached("tool", Path.mkdir) / "partial").exists()
    assert programs.cached("tool", interrupted) == tmp_path / "tool"


def test_missing_program_without_a_conda_client_says_how_to_get_it(monkeypatch, tmp_path):
    monkeypatch.setattr(programs, "CACHE", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NotInstalled, match="micromamba"):
        programs.conda_program("kvrocks", "kvrocks")


def test_round_that_is_too_short_is_replaced_by_a_longer_one(monkeypatch):
    monkeypatch.setattr(throughput.os, "sync", lambda: None)
    run = throughput.Throughput(2, 3.0, print, {"a": partial(Recorder, "a", [])}, min_seconds=5)
    run.run([Row("x", "", ("a",))], ["a"])
    assert [load.operations / load.per_second >= 5 for load in run.cells["x", "a"].loads] == [True, True]
