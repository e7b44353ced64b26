"""Each deliberate break has a step on the upgrade page, and excuses only what it names."""

import pytest
from tests.releases.breaks import (
    BREAKS,
    Break,
    unexplained_interfaces,
    unexplained_tests,
    upgraded,
    upgraded_test,
)
from tests.releases.old_sources import ROOT


def test_every_break_has_its_step_in_the_newest_section_of_the_upgrade_page():
    page = (ROOT / "docs/operating/upgrades.md").read_text()
    section = " ".join(page.split("\n## Upgrade from ")[1].split())
    assert [each.step for each in BREAKS if not (each.gain and each.step and each.step in section)] == []


@pytest.mark.parametrize(
    ("failed", "listed", "count"),
    [(["a[1]", "a[2]"], "a", 0), (["a[1]", "a[2]"], "a[1]", 1), ([], "a", 1), (["ab"], "a", 2)],
)
def test_each_failed_test_needs_a_break_and_each_listed_test_a_failure(failed, listed, count):
    breaks = [Break("gain", "step", tests=(listed,))]
    assert len(list(unexplained_tests(dict.fromkeys(failed, ""), breaks))) == count


def test_listed_test_that_was_left_out_needs_no_failure():
    breaks = [Break("gain", "step", tests=("a", "b"))]
    assert list(unexplained_tests({}, breaks, left_out=["a[1]"])) == [
        "b does not fail. Remove it from BREAKS."
    ]


def test_break_excuses_only_its_own_interfaces_and_blocks():
    breaks = [Break("gain", "step", interfaces=("flag: --old$",), blocks={"page#0": ("old()", "new()")})]
    assert unexplained_interfaces(["flag: --old", "flag: --older"], breaks) == ["flag: --older"]
    assert [upgraded(name, "old()", breaks) for name in ("page#0", "page#1")] == ["new()", "old()"]


def test_break_edits_only_the_tests_in_its_folder():
    breaks = [Break("gain", "step", edits={"a/": (r"old=\d", "")})]
    assert [upgraded_test(path, "f(old=1)", breaks) for path in ("a/test.py", "b/test.py")] == [
        "f()",
        "f(old=1)",
    ]
