"""The manual's performance figures are the recorded ones."""

import json
from pathlib import Path

import pytest
from benchmarks.scale import report
from tools.docs.figures import PAGES, filled, text_of
from tools.provenance import FIGURES

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_page_matches_the_recorded_results(page):
    text = (ROOT / page).read_text()
    assert filled(text, json.loads((ROOT / FIGURES).read_text())) == text


def test_no_workload_is_recorded_twice_and_no_gain_includes_a_loss():
    results = json.loads((ROOT / FIGURES).read_text())
    tables = ("headline", "headline-jobs", "throughput", "applications", "frameworks")
    titles = [row[0] for name in tables for row in results[name]["rows"][1:] if row[0]]
    assert len(titles) == len(set(titles))
    for heading, *rows in (each["rows"] for each in results.values()):
        assert heading[-1] != "Gain" or not [row for row in rows if min(row[-1]) <= 1 <= max(row[-1])]


def test_figures_of_the_readme_come_from_one_machine():
    results = json.loads((ROOT / FIGURES).read_text())
    assert len({results[name]["processor"] for name in ("headline", "headline-jobs", "latency")}) == 1


def test_rounds_are_shown_as_their_median_and_range():
    assert text_of([1_234_567, 0.456, 20_064]) == "20,100 (0.46 to 1,230,000)"


@pytest.mark.parametrize(
    ("name", "title", "good", "bad"),
    [("nodes-32", "ordinary SET, gain", 1.5, 1.4), ("shards", "GET, 256 / 16", 2, 2.1)],
)
def test_scaling_goal_is_judged_by_the_median(name, title, good, bad):
    def misses(*values):
        return [*report.misses(name, {"comity": [{title: value} for value in values]})]

    assert not misses(good, bad, good)
    assert misses(bad, good, bad)
