"""Fixtures of the simulation tests."""

from contextlib import suppress

import pytest

from comity.cli.main import main
from comity.cli.simulate_report import Simulations


@pytest.fixture
def default_plan(monkeypatch):
    """The plan of `comity simulate` without options."""
    plans = []
    monkeypatch.setattr(Simulations, "campaign", lambda _, plan, __: plans.append(plan))
    with suppress(SystemExit):
        main(["simulate"])
    return plans[0]
