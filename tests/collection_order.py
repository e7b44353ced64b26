"""A pytest plugin that lets the workers share the compilation of a new checkout.

Every worker imports every test file. In the same order, all of them would compile each file at the same time.
Every second worker therefore starts at the other end, and soon finds the bytecode that the others have saved.
"""

import os

import pytest

IS_REVERSED = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 2 == 1


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    if IS_REVERSED and isinstance(collector, pytest.Directory):
        report.result.reverse()
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """The workers must agree on the order of the tests."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        items.sort(key=lambda item: str(item.path))
