"""Fixtures of the simulation tests."""

from contextlib import suppress

import pytest

from comity.cli.simulate_report import Simulations
from comity_selftest.command import main


@pytest.fixture
def default_plan(monkeypatch):
    """The plan of `python -m comity_selftest` without options."""
    plans = []
    monkeypatch.setattr(Simulations, "campaign", lambda _, plan, __: plans.append(plan))
    with suppress(SystemExit):
        main([])
    return plans[0]
