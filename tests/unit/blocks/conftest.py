"""Freezes the heap again after these tests, because a run of simulated programs thaws it."""

import gc
from pathlib import Path


def pytest_runtest_teardown(nextitem):
    if nextitem is not None and not nextitem.path.is_relative_to(Path(__file__).parent):
        gc.freeze()
