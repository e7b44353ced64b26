"""A pytest plugin that starts `python -m comity ...` as a fork of a process that has imported a node.

Imports are most of the CPU time of a node or a tool in a test. A fork is a real child of the test's process,
so `subprocess` and signals work as usual. Any command that a fork could not imitate starts afresh, as do the
processes that comity itself starts, except for the nodes of `up`, `chaos` and `demo`. The plugin acts in slow
tests of real processes, and only on Linux.
"""

import subprocess
import sys

import pytest
from tests.support.forker import Forker

FORKER = pytest.StashKey[Forker]()


@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    """This runs after `isolation` has cleaned the environment."""
    if sys.platform == "linux":
        config.stash[FORKER] = Forker()
        config.add_cleanup(config.stash[FORKER].close)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    markers = {marker.name for marker in item.iter_markers()}
    is_wanted = markers >= {"slow", "processes"} and not markers & {"no_forks", "soak"}
    with pytest.MonkeyPatch.context() as patches:
        if is_wanted and FORKER in item.config.stash:
            patches.setattr(subprocess, "_fork_exec", item.config.stash[FORKER].fork_exec)
        return (yield)
