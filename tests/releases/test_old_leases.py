"""Clients of the last release share leases with current clients."""

from types import ModuleType, SimpleNamespace

import pytest
from tests.releases.old_sources import LAST, files_of
from tests.support.lease_cluster import DAY_MS, WEEK_MS, YEAR_MS, LeaseCluster, assert_increasing

from comity.blocks import SimulatedCluster
from comity.client import leases

pytestmark = pytest.mark.slow

PATH = "src/comity/client/leases.py"


@pytest.fixture
def old():
    """The release's module `comity.client.leases`."""
    module = ModuleType("old_leases")
    exec(files_of(LAST, (PATH,))[PATH], vars(module))
    return module


@pytest.fixture(params=["old first", "new first"])
def modules(request, old):
    return (old, leases) if request.param == "old first" else (leases, old)


def test_old_and_new_clients_exclude_and_fence_each_other(modules):
    node = LeaseCluster()
    first, second = (each.Lease(node, "job", lease_s=600, holder=each.__name__) for each in modules)
    with first:
        assert not second.acquire(timeout_s=0)
        assert second.holders() == [modules[0].__name__]
        stale = first.number
    with second:
        assert modules[1].write(node, "report", "fresh", second.number)
        assert not modules[0].write(node, "report", "stale", stale)


def test_tokens_grow_when_old_and_new_clients_alternate(modules):
    node, tokens = LeaseCluster(), []

    def alternate():
        tokens.extend(node.next_token(each.Lease) for each in modules * 2)

    alternate()
    for step_ms in (2 * WEEK_MS, -DAY_MS, DAY_MS, YEAR_MS, -YEAR_MS):
        node.step_clock(step_ms)
        alternate()
    node.fix_clock()
    for step_ms in (0, 2 * WEEK_MS, 2 * YEAR_MS):
        node.step_clock(step_ms)
        alternate()
    assert_increasing(tokens)


def test_old_client_gets_a_higher_token_from_a_slow_clock_after_the_counter_has_expired(old):
    node = LeaseCluster()
    token = node.next_token(leases.Lease)
    node.step_clock(WEEK_MS)
    assert not node.has_counter()
    node.step_clock(2000 - WEEK_MS)
    assert node.next_token(old.Lease) > token


def test_lease_sends_only_scripts_and_asks_mget_for_the_holders(old):
    node = LeaseCluster()

    def execute_command(*words, **_):
        assert words[0] == "EVAL"
        return node.execute_command(*words)

    client = SimpleNamespace(execute_command=execute_command, eval=node.eval, mget=node.mget)
    for module in (old, leases):
        with module.Lease(client, "job", lease_s=600, holder="a") as lease:
            node.call("PERSIST {job}.0")  # Without a TTL, the waiter makes its shortest pauses.
            assert not module.Lease(client, "job").acquire(timeout_s=0.1)
            assert lease.holders() == ["a"]


def test_waiter_notices_a_release_by_the_other_version(modules):
    cluster = SimulatedCluster(1)
    client = cluster.client(1)
    holder, waiter = (each.Lease(client, "job", lease_s=600) for each in modules)
    holder.acquire()
    client.runtime.world.after(10**9, client.runtime.spawn, holder._release())
    assert waiter.acquire(1.6)


def test_client_may_be_set_or_replaced_later(old):
    for module in (old, leases):
        lease = module.Lease(None, "job", lease_s=600)
        for node in (LeaseCluster(), LeaseCluster()):
            lease.client = node
            with lease:
                assert node.has_counter()


def test_old_client_respects_a_lease_that_has_outlasted_an_outage(old):
    node = LeaseCluster()
    with leases.Lease(node, "job", lease_s=600, holder="a"):
        node.step_clock(DAY_MS)  # The log cannot tell this from an outage.
        waiter = old.Lease(node, "job")
        assert not waiter.acquire(timeout_s=0)
        assert waiter.holders() == ["a"]
