"""How `benchmarks.cliffs` judges its rounds."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

from benchmarks.cliffs import report
from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.rows import BY_TITLE, ROWS

ZRANGE = BY_TITLE["ZRANGE 100 WITHSCORES"]


def round_of(**cpu_us: float) -> dict[str, Sample]:
    return {system: Sample(used, used, 1000) for system, used in cpu_us.items()}


def test_ratio_compares_samples_of_the_same_round() -> None:
    rounds = [
        round_of(comity=20, kvrocks=10),
        round_of(comity=60, kvrocks=30),
        round_of(comity=70, kvrocks=10),
    ]
    assert report.ratio([*rounds, round_of(comity=1)], "kvrocks") == 2


def test_row_misses_only_the_goals_that_it_exceeds() -> None:
    assert report.misses(ZRANGE, [round_of(comity=250, kvrocks=100, before=220)]) == []
    sharded, rounds = BY_TITLE["16 shards: SET"], [round_of(comity=70, before=100)]
    assert report.misses(sharded, rounds) == []
    (slow,) = report.misses(sharded, rounds, with_goal=True)
    assert "0.70 times the CPU time of before; the goal is 0.6" in slow
    (worse,) = report.misses(BY_TITLE["SET"], [round_of(comity=120, kvrocks=1, before=100)])
    assert "1.20 times the CPU time of before" in worse


def test_table_marks_systems_that_did_not_run() -> None:
    last = report.table({ZRANGE: [round_of(comity=200, kvrocks=100)]}).splitlines()[-1]
    assert [cell.strip() for cell in last.split("|")[-6:-1]] == ["2.00", "-", "-", "-", ""]


def test_peers_run_only_rows_of_their_plain_configuration() -> None:
    assert len(BY_TITLE) == len(ROWS)
    assert not any(BY_TITLE[row.peers_as].peers_as for row in ROWS if row.peers_as)
