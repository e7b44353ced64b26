"""The controller keeps the newest report of each member, and none of former members."""

from types import SimpleNamespace
from typing import cast

import msgspec
import pytest
from tests.support.memory_cluster import Cluster as SmallCluster

from comity.keyspaces.catalogue import GroupSpec
from comity.node.control.heartbeats import HEARTBEAT_INTERVAL_NS
from comity.node.runtime.messages.core import NodeReport, Position
from comity.replica import TransferLeadership
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Case

SECOND_NS = 1_000_000_000


def _report(incarnation: int, sequence: int, version: int = 0) -> NodeReport:
    return NodeReport(version, {}, incarnation, sequence, 0, {})


def _cluster() -> Cluster:
    cluster = Cluster(Case(seed=1, nodes=3))
    for process in cluster.processes.values():
        process.boot()
    cluster.world.run_until(3 * SECOND_NS)
    return cluster


def test_late_or_duplicate_report_does_not_replace_a_newer_one() -> None:
    leader = _cluster().leader()
    assert leader is not None
    assert leader.host is not None
    controller = leader.host.reconciler.controller
    newest = _report(9, 5, version=4)
    for report in (_report(9, 4), newest, _report(9, 4), _report(8, 99), newest):
        controller.record_report(2, report)
    assert controller.reports[2] is newest
    controller.record_report(2, _report(10, 1, version=3))
    assert controller.reports[2].version == 3, "a report after a restart replaces older ones"


def test_joining_replica_is_caught_up_once_it_reports_no_apply_lag() -> None:
    leader = _cluster().leader()
    assert leader is not None
    assert leader.host is not None
    controller, keyspace = leader.host.reconciler.controller, cast("GroupSpec", SimpleNamespace(number=7))

    def receive(node: int, report: NodeReport) -> list[int]:
        controller.record_report(node, report)
        return list(controller._caught_up_nodes(keyspace, 2))

    assert receive(3, _report(9, 1)) == []
    leader.host.context.now_ns += 1
    positions = {7: Position(1, 0, (3, 99), (0, 0))}  # Node 99 is no longer a member.
    assert receive(2, msgspec.structs.replace(_report(9, 1), groups=positions)) == [], (
        "the replica's report predates the leader's"
    )
    leader.host.context.now_ns += 1
    assert receive(3, msgspec.structs.replace(_report(9, 2), behind=(7,))) == []
    assert receive(2, msgspec.structs.replace(_report(9, 2), groups=positions)) == []
    assert receive(3, _report(9, 3)) == [3]
    leader.host.context.now_ns += 60 * SECOND_NS
    assert receive(3, msgspec.structs.replace(_report(9, 4), behind=(7,))) == [3, 99], (
        "the wait for catch-up has timed out"
    )
    assert receive(2, _report(9, 3)) == [], "the leader no longer reports the replica"


def test_reports_of_non_members_are_discarded() -> None:
    leader = _cluster().leader()
    assert leader is not None
    host = leader.host
    assert host is not None
    controller = host.reconciler.controller
    controller.record_report(99, _report(1, 1))
    assert 99 not in controller.reports
    controller.deadline_ns = host.context.now_ns
    controller.on_timer(host.context.now_ns)
    controller.reports[99] = _report(1, 1)  # As if node 99 had just been removed.
    controller.deadline_ns = host.context.now_ns
    controller.on_timer(host.context.now_ns)
    assert 99 not in controller.reports


@pytest.mark.slow
def test_view_does_not_shrink_to_a_replica_that_may_be_dead_too() -> None:
    cluster = SmallCluster(5)
    leader = cluster.elect()
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", "chain", "REPLICAS", 2)
    assert cluster.call(leader, args, within_ms=3000) == b"+OK\r\n"
    assert cluster.call(leader, ("SET", "k:a", 1), within_ms=1000) == b"+OK\r\n"
    first, second = cluster.hosts[leader].metadata_group.catalogue.keyspaces["k"].view.nodes
    outsider = next(node for node in cluster.hosts if node not in (first, second))
    cluster.hosts[leader].administer("default", TransferLeadership(outsider), lambda outcome: None)
    cluster.turn(leader)
    cluster.run(2000)
    assert cluster.hosts[outsider].default.is_leader
    cluster.kill(first)
    # The first replica is not yet declared dead. When it is, the second has only just gone silent.
    cluster.run(600)
    cluster.kill(second)
    cluster.run(5000)
    cluster.start(first)
    cluster.run(3000)
    assert cluster.call(outsider, ("GET", "k:a"), within_ms=5000) == b"$1\r\n1\r\n"


def test_reports_and_controller_runs_fall_on_heartbeat_times() -> None:
    cluster = SmallCluster(3)
    cluster.run(1037)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k"), within_ms=5000) == b"+OK\r\n"
    cluster.run(2000)
    for host in cluster.hosts.values():
        for deadline_ns in (host.reconciler._next_report_ns, host.reconciler.controller.deadline_ns):
            assert deadline_ns - host.context.now_ns <= SECOND_NS // 2
            assert deadline_ns % HEARTBEAT_INTERVAL_NS == 0
