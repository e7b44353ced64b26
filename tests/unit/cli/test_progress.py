"""Progress reporting for long runs, and the final outcome of every seed."""

from io import StringIO
from types import SimpleNamespace

import pytest
from rich.console import Console

from comity.cli import progress
from comity.simulator.campaign import Summary
from comity.simulator.errors import Violation


def test_non_terminal_output_gets_periodic_line_with_eta(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=iter(range(100)).__next__))
    log = StringIO()
    with progress.progress_with_eta(70, Console(file=log, force_terminal=False)) as advance:
        for _ in range(70):
            advance(1, "seeds")
    assert log.getvalue().splitlines() == [
        "30 of 70 seeds; 0:00:30 elapsed, about 0:00:40 left",
        "60 of 70 seeds; 0:01:00 elapsed, about 0:00:10 left",
    ]


def test_summary_accounts_for_every_seed_once() -> None:
    summary = Summary(failures={7: Violation(kind="digest", detail="")}, lost={8: "its worker died"})
    summary.settle(range(5, 13), {5, 6, 7, 9})
    assert summary.to_json()["account"] == {
        "passed": [[5, 6], [9, 9]],
        "failed": [[7, 7]],
        "lost": [[8, 8]],
        "not_run": [[10, 12]],
    }
    assert progress.seed_summary([summary]) == "8 seeds requested: 3 passed, 1 failed, 1 lost, 3 not run"
