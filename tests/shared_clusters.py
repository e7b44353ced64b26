"""A pytest plugin that keeps a test of real processes from depending on earlier tests, or on a lucky timing.

A test must leave each cluster that it shares with all nodes running and settled. A test marked
`stable_leader` starts its nodes with an election timeout that no stall reaches.
"""

import pytest

STABLE_LEADER = {"election_ns": "5s", "election_max_ns": "6s"}
STABLE_LEADER_OPTIONS = tuple(word for option in STABLE_LEADER.items() for word in ("OPTION", *option))
"""The words for `KEYSPACE CREATE`, because a node's settings apply only to the default keyspace."""
SETTLE_TIMEOUT_S = 60.0


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Set the variables before any fixture, because one with a wider scope may start the nodes."""
    with pytest.MonkeyPatch.context() as patches:
        if item.get_closest_marker("stable_leader"):
            for name, value in STABLE_LEADER.items():
                patches.setenv(f"COMITY_RAFT_{name.upper()}", value)
        return (yield)


@pytest.fixture(autouse=True)
def _shared_clusters_stay_intact(request):
    """This runs after the fixtures of wider scopes and before the test's own, so it ends after the latter."""
    if not request.node.get_closest_marker("processes"):
        yield
        return
    from tests.support.real_nodes import processes_of

    from comity.chaos.cluster import settle

    shared = dict(request.node.funcargs)
    yield
    for name, value in shared.items():
        if nodes := processes_of(value):
            left = [node.name for node in nodes if node.paused or not node.running]
            assert not left, f"the shared fixture {name!r} is left with {', '.join(left)} stopped or paused"
            settle(nodes, SETTLE_TIMEOUT_S)
