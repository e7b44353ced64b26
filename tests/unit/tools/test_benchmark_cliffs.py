"""How `benchmarks.cliffs` judges its rounds."""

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
    (worse,) = report.misses(BY_TITLE["SET"], [round_of(comity=120, kvrocks=1, before=100)])
    assert "1.20 times the CPU time of before" in worse


def test_goal_limits_the_busiest_node() -> None:
    def misses(title: str, cpu_us: float, busiest_us: float, with_goal: bool = True) -> list[str]:
        rounds = [{"comity": Sample(cpu_us, busiest_us, 1000), "before": Sample(200, 100, 1000)}]
        return report.misses(BY_TITLE[title], rounds, with_goal=with_goal)

    assert misses("MULTI, 2 SETs", 200, 60) == misses("MULTI, 2 SETs", 100, 70, with_goal=False) == []
    (slow,) = misses("MULTI, 2 SETs", 100, 70)
    assert "0.70 times the CPU time of before on the busiest node; the goal is 0.6" in slow
    (shifted,) = misses("MULTI, 2 SETs", 240, 50)
    assert "1.20 times the CPU time of before on all nodes" in shifted
    assert (len(misses("HSET", 200, 110)), len(misses("HSET", 200, 120))) == (0, 1)


def test_table_marks_systems_that_did_not_run() -> None:
    last = report.table({ZRANGE: [round_of(comity=200, kvrocks=100)]}).splitlines()[-1]
    assert [cell.strip() for cell in last.split("|")[-7:-1]] == ["2.00", "-", "-", "-", "-", "1.15"]


def test_peers_run_only_rows_of_their_plain_configuration() -> None:
    assert len(BY_TITLE) == len(ROWS)
    assert not any(BY_TITLE[row.peers_as].peers_as for row in ROWS if row.peers_as)
