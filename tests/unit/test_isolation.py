"""`make test` gives the same result whatever else a user has installed or set."""

import ast
import re
from pathlib import Path

import pytest
from tests.conftest import SLOW_FOLDERS
from tests.isolation import MAKE_TEST

TESTS = Path(__file__).parents[1]
LOOKUP = re.compile(r"shutil\.which|importorskip|(server|valkey)_program\(|missing_dependency\(|_BROWSER\b")
SLOW = r"mark\.(slow|soak)\b"


def quick_lookups(source: str, is_in_slow_folder: bool = False) -> list[int]:
    """Return the lines of the statements that look for a program or package on behalf of a quick test."""
    if not LOOKUP.search(source) or (is_in_slow_folder and "mark.smoke" not in source):
        return []
    statements = {each.lineno: ast.unparse(each) for each in ast.parse(source).body}
    if any(re.match(f"pytestmark = .*{SLOW}", text) for text in statements.values()):
        return []
    return [line for line, text in statements.items() if LOOKUP.search(text) and not re.search(SLOW, text)]


@pytest.mark.slow
def test_only_slow_tests_look_for_other_programs():
    found = {
        str(path.relative_to(TESTS)): lines
        for path in TESTS.rglob("test_*.py")
        if path != Path(__file__)
        and (lines := quick_lookups(path.read_text(), any(map(path.is_relative_to, SLOW_FOLDERS))))
    }
    assert not found, "mark these tests slow"


def test_lookup_is_found_unless_its_test_or_file_is_slow():
    test = "def test_it():\n    shutil.which('etcd')\n"
    assert quick_lookups(test) == [1]
    assert quick_lookups(f"@pytest.mark.smoke\n{test}", is_in_slow_folder=True) == [2]
    assert quick_lookups(f"@pytest.mark.slow\n{test}") == []
    assert quick_lookups(f"pytestmark = [pytest.mark.slow]\n{test}") == []


@pytest.mark.slow
@pytest.mark.parametrize(("selection", "kept"), [(MAKE_TEST, []), ("", ["https_proxy"])])
def test_users_settings_do_not_reach_a_test(pytester, monkeypatch, selection, kept):
    names = ["COMITY_URL", "COMITY_BOUNDS_BATCH_COMMANDS", "AWS_ENDPOINT_URL", "FORCE_COLOR", "https_proxy"]
    for name in names:
        monkeypatch.setenv(name, "1")
    pytester.makepyfile(f"import os\ndef test_it(): assert [*filter(os.getenv, {names})] == {kept}")
    pytester.runpytest("-p", "tests.isolation", "-m", selection).assert_outcomes(passed=1)
