"""`make compatibility` fails unless every unit finishes and every failure is a known difference."""

import shutil
import sys

import pytest
from tests.compatibility import __main__ as runner
from tests.compatibility.client_differences import difference_of
from tests.compatibility.reasons import reason_of
from tests.compatibility.valkey_page import page, units_of
from tests.compatibility.valkey_units import parse


def test_page_matches_recorded_results_whose_failures_are_all_known():
    units = list(units_of(runner.RESULTS.read_text()).values())
    assert runner.PAGE.read_text() == page(units)
    assert [name for unit in units for name in unit.failed if not reason_of(name)] == []


@pytest.mark.parametrize(
    ("output", "status"),
    [
        ("[ok]: a test\nThe End", 0),
        ("[err]: OBJECT set LFU in tests/unit/sort.tcl\nThe End", 0),
        ("[err]: a new test of an encoding in tests/unit/sort.tcl\nThe End", 1),
        ("[ok]: a test\n", 1),
    ],
)
def test_unknown_failure_or_early_end_fails_the_run(monkeypatch, tmp_path, output, status):
    (tmp_path / "runtest").touch()
    shutil.copy(runner.RESULTS, tmp_path / "results.json")
    monkeypatch.setattr(runner, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(runner, "PAGE", tmp_path / "page.md")
    monkeypatch.setattr(runner, "run_unit", lambda valkey, name, *rest: parse(name, output))
    monkeypatch.setattr(sys, "argv", ["runner", str(tmp_path), "--only", "sort"])
    assert runner.main() == status


def test_search_test_may_fail_only_with_an_error_that_names_what_is_unsupported():
    test = "tests/test_search.py::TestAny::test_any"
    rejection = "E   redis.exceptions.ResponseError: GEO is not supported; use GEOSEARCH"
    assert difference_of(test, rejection) == "GEO is not supported"
    assert not difference_of(test, "E   assert 2 == 3")
    assert not difference_of("tests/test_commands.py::test_any", rejection)
