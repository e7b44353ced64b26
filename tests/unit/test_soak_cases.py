"""The markers that move cases of a test to `make soak`."""

import pytest

TEST = """
import pytest

@pytest.fixture(params=["fast", "plain"])
def path(request):
    return request.param

@pytest.mark.{marker}
@pytest.mark.parametrize(("size", "fits"), [(1, True), (1, False), (2, True)])
@pytest.mark.parametrize("mode", ["raft", "chain", pytest.param("paxos", marks=pytest.mark.soak)])
def test_it(path, mode, size, fits):
    pass
"""


def collect(pytester, marker):
    """Return the IDs of the cases that stay in CI, and the result of collecting them."""
    pytester.makeini("[pytest]\nmarkers =\n soak\n ci_cases\n soak_combinations")
    pytester.makepyfile(TEST.format(marker=marker))
    options = ("--disable-plugin-autoload", "-p", "tests.soak_cases")
    items, result = pytester.inline_genitems(*options)
    return [item.callspec.id for item in items if not item.get_closest_marker("soak")], result


def test_only_the_named_cases_stay(pytester):
    assert collect(pytester, "ci_cases('plain-chain-2-True')")[0] == ["plain-chain-2-True"]


def test_combinations_that_stay_use_each_row_of_each_parameter_outside_soak(pytester):
    kept, _ = collect(pytester, "soak_combinations('plain-chain-2-True')")
    assert "plain-chain-2-True" in kept
    paths, modes, rows = map(set, zip(*(each.split("-", 2) for each in kept), strict=True))
    assert (paths, modes, rows) == ({"fast", "plain"}, {"raft", "chain"}, {"1-True", "1-False", "2-True"})
    assert len(kept) == len(rows)


@pytest.mark.parametrize("marker", ["ci_cases('renamed')", "ci_cases()"])
def test_unknown_case_or_none_fails_the_collection(pytester, marker):
    assert collect(pytester, marker)[1].getfailedcollections()
