"""Parameters of which a plain `.ci/run` tries a sample. The nightly job runs the others."""

import pytest


def sampled_mutants(names, *sample):
    """All `names`, with those outside `sample` marked `all_mutants`."""
    assert set(sample) <= set(names), "the sample names an unknown mutant"
    return [pytest.param(name, marks=() if name in sample else pytest.mark.all_mutants) for name in names]


def nightly_seeds(first, end):
    """Further seeds of a generated test, which have no kind of case that the earlier ones lack."""
    return [pytest.param(seed, marks=pytest.mark.nightly) for seed in range(first, end)]
