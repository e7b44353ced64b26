"""The `conftest.py` of a release's reduced tests. It writes their results to results.json."""

import gc
import json

from hypothesis import HealthCheck, settings

settings.register_profile(
    "release", derandomize=True, deadline=None, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("release")
gc.set_threshold(50_000)

RESULTS = {"passed": [], "failed": {}, "deselected": []}


def pytest_itemcollected(item):
    """Each simulation of a program walks the heap, so the further cases of such a test count as slow."""
    is_further = hasattr(item, "callspec") and any(item.callspec.indices.values())
    if is_further and item.nodeid.startswith("tests/unit/blocks/programs/"):
        item.add_marker("slow")


def pytest_deselected(items):
    RESULTS["deselected"] += [item.nodeid for item in items]


def pytest_collectreport(report):
    if report.failed:
        RESULTS["failed"][report.nodeid] = report.longreprtext


def pytest_runtest_logreport(report):
    pytest_collectreport(report)
    if report.passed and report.when == "call":
        RESULTS["passed"].append(report.nodeid)


def pytest_sessionfinish(session):
    (session.config.rootpath / "results.json").write_text(json.dumps(RESULTS))
