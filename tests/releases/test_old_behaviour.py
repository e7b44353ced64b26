"""The last release's unit tests pass against today's code, as far as they use only public names.

`behaviour/selection.py` has the rule. For their cost, tests of real processes are left out, and so are slow
tests. A test of simulated programs runs only its first case. `make soak` runs all cases of the library.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.releases.behaviour.selection import Selection
from tests.releases.breaks import unexplained_tests, upgraded_test
from tests.releases.old_sources import LAST, files_of
from tests.releases.surface.python_names import listed_in

LIBRARY = "tests/unit/blocks/"


@pytest.fixture(scope="module")
def reduced_tests(tmp_path_factory):
    """A directory with the selected tests and their helpers."""
    directory = tmp_path_factory.mktemp("release")
    files = files_of(LAST, (":(glob)tests/**/*.py", "pyproject.toml"))
    page = files_of(LAST)["docs/reference/public-interfaces.md"].decode()
    selection = Selection(files, [name.replace(":", ".") for name in listed_in(page)])
    tests = [path for path in files if path.startswith("tests/unit/") and Path(path).match("test_*.py")]
    emptied = {path for path in tests if not selection.tests_in(path)}
    for path in selection.sources.keys() - emptied:
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(upgraded_test(path, selection.sources[path]))
    (directory / "tests/__init__.py").touch()  # Today's helpers must not fill in.
    (directory / "pyproject.toml").write_bytes(files["pyproject.toml"])
    shutil.copy(Path(__file__).parent / "behaviour/plugin.py", directory / "tests/conftest.py")
    return directory


def run_pytest(directory, *arguments):
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "hypothesispytest"]
    command += ["-m", "not processes and not soak", "--tb=short", *arguments]
    (directory / "results.json").unlink(missing_ok=True)
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=1200, check=False)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    return json.loads((directory / "results.json").read_text())


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("selected", ["not slow", "blocks or not slow"])
def test_public_tests_of_the_last_release_pass_unless_a_break_names_them(reduced_tests, selected):
    results = run_pytest(reduced_tests, "-k", selected)
    if found := list(unexplained_tests(results["failed"], left_out=results["deselected"])):
        pytest.fail("\n\n".join([f"Tests of release {LAST}, in {reduced_tests}:", *found]), pytrace=False)
    assert sum(test.startswith(LIBRARY) for test in results["passed"]) > 300, "the rule selects too little"


@pytest.mark.slow
def test_check_fails_if_an_empty_set_becomes_true(reduced_tests):
    change = "from comity.blocks import ORSet\nORSet.__bool__ = lambda self: True\n"
    (reduced_tests / "change.py").write_text(change)
    results = run_pytest(reduced_tests, "-p", "change", "--exitfirst", f"{LIBRARY}test_crdts.py")
    (problem,) = unexplained_tests(results["failed"], [])
    assert "test_crdts.py::test_set_behaves_like_a_set" in problem


@pytest.mark.parametrize(
    ("code", "is_selected"),
    [
        ("def test_it(): Open().method()", True),
        ("def test_it(): comity.Open()", True),
        ("def test_it(): good()", True),
        ("app = Open()\napp.add(Hidden)\ndef test_it(): app.run()", False),
        ("def test_it(): pass", False),
        ("def test_it(): Open(Hidden)", False),
        ("def test_it(): comity.Hidden()", False),
        ("def test_it(): Open()._field", False),
        ("def test_it(): Open(bad())", False),
        ("def test_it(): Open(__file__)", False),
        ("def test_it(): patch('comity.inner.LIMIT', Open)", False),
        ("def test_it(): setattr(comity, 'Hidden', 1)", False),
        ("def test_it(later): Open()\ndef later(): Hidden()", False),
        ("def later(): Hidden()\n@mark.usefixtures('later')\ndef test_it(): Open()", False),
        ("def test_it(): Open()\n@fixture(autouse=True)\ndef each(): Hidden()", False),
    ],
)
def test_rule_selects_a_test_only_if_all_that_it_reaches_is_public(code, is_selected):
    imports = "import comity\nfrom comity import Open, Hidden\n"
    files = {
        "tests/helper.py": f"{imports}def good(): Open()\ndef bad(): Hidden()",
        "tests/test_it.py": f"{imports}from tests.helper import good, bad\n{code}",
    }
    selection = Selection(files, ["comity.Open"])
    assert bool(selection.tests_in("tests/test_it.py")) == is_selected
    assert "Hidden" not in "".join(selection.sources.values())
