"""A pytest plugin that starts `python -m comity ...` as a fork of a process that has imported a node.

Imports are most of the CPU time of a node or a tool in a test. A fork is a real child of the test's process,
so `subprocess` and signals work as usual. Any command that a fork could not imitate starts afresh, as do the
processes that comity itself starts, except for the nodes of `up`, `chaos` and `demo`. The plugin acts in slow
tests of real processes, and only on Linux.
"""

import subprocess
import sys
from unittest.mock import patch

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
    if not (is_wanted and FORKER in item.config.stash):
        return (yield)
    forker = item.config.stash[FORKER]
    try:
        with patch.object(subprocess, "_fork_exec", forker.fork_exec):
            return (yield)
    finally:
        forker.close_releases()
