"""Components announce their work to the event loop, which polls none of them in a settled cluster."""

from unittest import mock

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.control.controller import Controller
from comity.node.control.reconciler import CatalogueReconciler
from comity.node.groups.disk_jobs import StorageJobs


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(3)
    cluster.elect()
    cluster.run(1500)
    return cluster


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("owner", "name"), [(CatalogueReconciler, "tick"), (StorageJobs, "tick"), (StorageJobs, "start_next_job")]
)
def test_small_writes_do_not_poll_background_components(cluster: Cluster, owner: type, name: str) -> None:
    with mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)) as method:
        for number in range(50):
            assert cluster.call(1, ("SET", "key", number)) == b"+OK\r\n"
    assert method.call_count < 15


def test_controller_with_nothing_to_manage_runs_about_once_a_second(cluster: Cluster) -> None:
    with mock.patch.object(Controller, "_next_change", autospec=True, return_value=None) as runs:
        cluster.run(2000)
    assert runs.call_count <= 3
    assert cluster.call(1, ("KEYSPACE", "CREATE", "orders"), within_ms=900) == b"+OK\r\n"


def test_check_finds_background_work_that_was_not_announced(cluster: Cluster) -> None:
    host = cluster.hosts[1]
    host.context.offload(lambda: None, lambda: None)
    assert host.has_work()
    host.context.background_due = False
    with pytest.raises(AssertionError, match="not announced"):
        host.check()
