"""The fixture `comity_simulation`."""

import re

import pytest

pytest_plugins = ["pytester"]
OPTIONS = ("-p", "no:xdist", "-p", "no:hypothesispytest")


def test_fixture_counts_seeds_and_reports_a_run_that_differs(pytester):
    pytester.makepyfile(
        """
        import pytest
        runs = []

        @pytest.mark.comity_simulation(seeds=3, nodes=1, fork=False)
        def test_plain(comity_simulation, tmp_path):
            runs.append(repr(comity_simulation).split(",")[:2])

        def test_seen():
            assert runs == [["<SimulatedCluster of 1 nodes", f" seed {n}"] for n in (1, 2, 3)]

        @pytest.mark.comity_simulation(nodes=1, fork=False)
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


def test_pytest_shows_the_output_of_the_failing_seed_alone(pytester):
    pytester.makepyfile(
        """
        import logging, pytest

        @pytest.mark.comity_simulation(nodes=1)
        async def test_it(comity_simulation):
            seed = repr(comity_simulation).split(", ")[1]
            print("printed in", seed)
            logging.warning("logged in %s", seed)
            if seed == "seed 3":
                pytest.fail("wrong", pytrace=False)
        """
    )
    result = pytester.runpytest_inprocess(*OPTIONS)
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*To repeat it: *--comity-seed=3", "*Captured log and output of seed 3*"])
    assert re.findall(r"(?m)^(?: +[\d.]+ s  (\w+))?.* (\w+ in seed \d)", result.stdout.str()) == [
        ("main", "printed in seed 3"),
        ("main", "logged in seed 3"),
    ]


@pytest.mark.parametrize("options", [["--comity-faults=1"], ["--comity-seed=1", "--comity-faults=x"]])
def test_faults_without_a_seed_or_with_wrong_labels_are_a_usage_error(pytester, options):
    assert pytester.runpytest_inprocess(*OPTIONS, *options).ret == pytest.ExitCode.USAGE_ERROR


def test_test_may_name_a_type_that_is_imported_only_for_type_checkers(pytester):
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.comity_simulation(seeds=1, nodes=1, fork=False)
        async def test_annotated(comity_simulation: SimulatedCluster):
            pass
        """
    )
    pytester.runpytest_inprocess(*OPTIONS).assert_outcomes(passed=1)
