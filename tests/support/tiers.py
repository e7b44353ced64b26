"""Divides the cases of a parametrized test between CI and `make soak`."""

import pytest


def soak_except(cases, *kept):
    """Return the cases for `parametrize`, all but `kept` marked `soak`. A tuple holds several arguments."""
    cases = list(cases)
    assert kept, "CI must keep a case"
    assert all(case in cases for case in kept), f"not all of {kept} are cases"
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]), marks=() if case in kept else pytest.mark.soak
        )
        for case in cases
    ]
