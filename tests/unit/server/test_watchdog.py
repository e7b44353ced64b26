"""How the watchdog measures the time for which a worker has been waiting."""

from __future__ import annotations

from comity.server.watchdog import Wait

INTERVAL_NS = 1000


def test_age_grows_only_while_one_task_runs_without_computing() -> None:
    wait = Wait()
    checks = [
        (None, 0),
        (None, 0),
        (1, 0),
        (1, 0),
        (1, 10),
        (1, 500),
        (1, 500),
        (2, 500),
        (2, 500),
        (None, 500),
    ]
    ages = [wait.check(task, cpu_ns, INTERVAL_NS) // INTERVAL_NS for task, cpu_ns in checks]
    assert ages == [0, 0, 0, 1, 2, 0, 1, 0, 1, 0]
