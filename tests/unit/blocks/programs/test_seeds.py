"""The fixture `comity_simulation`, and the guide's programs in other interpreters."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow
GUIDE = Path(__file__).parents[4] / "docs/library/testing-asyncio-programs.md"
PROGRAMS = re.findall(r"^```py\w*\n(.*?)^```", GUIDE.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
OPTIONS = ("-p", "no:xdist", "-p", "no:hypothesispytest")


def report_in(text):
    """Return the report's faults and commands."""
    return re.findall(r"(?m)^E +(\d+\.\d{3} s .*)", text)


def test_guides_failure_repeats_by_its_command_in_a_new_process(pytester):
    pytester.makepyfile(test_count=PROGRAMS[2])
    result = pytester.runpytest_inprocess(*OPTIONS)
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*lose a reply from node1 to count_to_100-1*", "*second run*was the same*"])
    command = shlex.split(re.search("To repeat it: (.*)", result.stdout.str())[1])
    again = subprocess.run(
        [sys.executable, "-m", *command, *OPTIONS],
        env=os.environ | {"PYTHONHASHSEED": "77"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert report_in(again.stdout) == report_in(result.stdout.str()) != []


def test_fixture_counts_seeds_and_reports_a_run_that_differs(pytester):
    pytester.makepyfile(
        """
        import pytest
        runs = []

        @pytest.mark.comity_simulation(seeds=3, nodes=1)
        def test_plain(comity_simulation, tmp_path):
            runs.append(repr(comity_simulation).split(",")[:2])

        def test_seen():
            assert runs == [["<SimulatedCluster of 1 nodes", f" seed {n}"] for n in (1, 2, 3)]

        @pytest.mark.comity_simulation(nodes=1)
        async def test_leaky(comity_simulation):
            runs.append(None)
            assert len(runs) != 5

        @pytest.mark.comity_simulation(seed=1)
        def test_misspelt(comity_simulation):
            pass

        async def test_never_started(comity_simulation):
            yield
        """
    )
    result = pytester.runpytest_inprocess(*OPTIONS)
    result.assert_outcomes(passed=2, failed=3)
    result.stdout.fnmatch_lines(["*seed 2 failed*", "*DIFFERENT: it passed*", "*takes the keywords seeds*"])


def test_failures_that_are_no_exceptions_name_their_seed(pytester):
    pytester.makepyfile(
        """
        import asyncio, pytest

        @pytest.mark.comity_simulation(nodes=1)
        @pytest.mark.parametrize(
            "error", [asyncio.CancelledError(), SystemExit(1), BaseExceptionGroup("", [SystemExit(1)])]
        )
        async def test_it(comity_simulation, error):
            raise error
        """
    )
    result = pytester.runpytest_inprocess(*OPTIONS)
    result.assert_outcomes(failed=3)
    result.stdout.fnmatch_lines([f"*To repeat it: *error{n}*--comity-seed=1" for n in range(3)])
