"""A node that cannot recover by itself lets its clients go, and does not report the others as down."""

import msgspec
import pytest
from tests.support.restored_machines import OK, Machines
from tests.support.verdicts import dashboard_verdict, reports_of

from comity.cli.top import _node_rows
from comity.keyspaces.shut_out import reported_quorum_loss
from comity.node.runtime.errors import rejection_of
from comity.node.status.cluster import STATUS_TTL_NS
from comity.node.status.survey import Report
from comity.node.status.verdict import DEGRADED, UNAVAILABLE, judge
from comity.observe.cluster_view import decode_cluster
from comity.observe.status import decode_status
from comity.replica import Done, RemoveMember
from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow


class Disks(Machines):
    is_replaced = False

    def configured(self, config):
        if self.is_replaced and config.node == 3:
            return msgspec.structs.replace(config, directory="new disk")
        return super().configured(config)


def old_copy(cluster):
    copy = cluster.snapshot(3)
    cluster.write("new")
    cluster.roll_back({3: copy})


def empty_directory(cluster):
    cluster.is_replaced = True
    cluster.roll_back({3: ({}, type(cluster.engines[3])())})


def removed(cluster):
    leader, outcomes = cluster.elect(), []
    cluster.hosts[leader].administer("default", RemoveMember(3), outcomes.append)
    cluster.turn(leader)
    cluster.pass_time(1000)
    assert [type(each) for each in outcomes] == [Done]


def removed_while_away(cluster):
    cluster.kill(3)
    cluster.pass_time(2000)
    removed(cluster)
    cluster.start(3)


def damaged_replica(cluster):
    cluster.hosts[3].default.is_damaged = True
    cluster.hosts[3].context.admission_epoch += 1


ADVICE = {
    old_copy: "comity rebuild 3",
    empty_directory: "comity rebuild 3",
    removed: "stop it",
    removed_while_away: "stop it",
}


def with_bad_node_3(fault, outage="error"):
    cluster = Disks()
    assert cluster.call(1, ("CONFIG", "SET", "comity-outage", outage), within_ms=3000) == OK
    cluster.write("old")
    fault(cluster)
    cluster.pass_time(6000)
    return cluster


@pytest.mark.soak_combinations
@pytest.mark.parametrize("outage", ["error", "wait"])
@pytest.mark.parametrize("fault", [*ADVICE, damaged_replica])
def test_client_is_sent_to_another_node_at_once(fault, outage):
    cluster, closed = with_bad_node_3(fault, outage), []
    cluster.turned = lambda node, turn: closed.extend(turn.close if node == 3 else ())
    for command in ("SET", "key", "lost"), ("GET", "key"), ("BLPOP", "list", 0), ("DBSIZE",):
        connection = cluster.connect(3)
        cluster.send(3, connection, command)
        cluster.pass_time(100)
        if connection not in closed:
            rejection = rejection_of(reply := cluster.received(3, connection))
            assert rejection, (command, reply)
            assert rejection.can_fail_over, (command, reply)


@pytest.mark.parametrize("fault", ADVICE)
def test_refused_node_says_so_and_that_it_cannot_see_the_others(fault):
    cluster = with_bad_node_3(fault)
    cluster.cut |= {(1, 3), (2, 3)}  # Members do not connect to a removed node.
    cluster.run(STATUS_TTL_NS // MILLISECOND_NS if fault in (removed, removed_while_away) else 0)
    verdict = dashboard_verdict(cluster, 3)
    assert verdict.headline.startswith("degraded: node 3 is refused and cannot see the others")
    assert (verdict.problems[0].subject, ADVICE[fault] in verdict.problems[0].remedy) == ("node 3", True)
    assert {each.subject for each in verdict.problems if each.level == "problem"} == {"node 3"}
    assert ("out-of-sight", "nodes 1, 2") in {(each.name, each.subject) for each in verdict.problems}

    own = reports_of(cluster)[2]
    view = decode_cluster(own.cluster)
    assert [row["state"] for row in _node_rows(view, view)[:2]] == ["cannot be seen from node 3"] * 2
    assert not reported_quorum_loss([decode_status(own.status)])


@pytest.mark.parametrize("fault", [old_copy, empty_directory])
def test_status_that_reaches_only_the_refused_node_reports_an_outage_only_if_the_others_are_silent(fault):
    cluster = with_bad_node_3(fault)

    def verdict():
        return judge([Report(1, error="timed out"), Report(2, error="timed out"), reports_of(cluster)[2]])

    assert verdict().state == DEGRADED
    assert "node-away" not in {each.name for each in verdict().problems}
    cluster.kill(1)
    cluster.kill(2)
    cluster.pass_time(6000)
    assert verdict().state == UNAVAILABLE


def test_damaged_replica_is_no_outage_on_its_own_dashboard():
    assert dashboard_verdict(with_bad_node_3(damaged_replica), 3).state == DEGRADED
