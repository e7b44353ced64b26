"""The reports from which the verdict on a cluster's health is made, taken from an in-memory cluster."""

import json

from tests.support.memory_cluster import Cluster

from comity.node.status.survey import Report
from comity.node.status.verdict import HealthVerdict, judge


def reports_of(cluster: Cluster) -> list[Report]:
    """Ask every node, as `comity status` does."""

    def ask(node: int) -> Report:
        if (host := cluster.hosts.get(node)) is None:
            return Report(node, error="Connection refused")
        replies = json.dumps([host.status(), host.cluster_status.to_json()])
        cluster.turn(node)  # This sends its polls.
        return Report(node, *json.loads(replies))

    return [ask(node) for node in range(1, cluster.count + 1)]


def dashboard_verdict(cluster: Cluster, node: int) -> HealthVerdict:
    """Judge by what one node knows, once it has polled the others."""
    reports_of(cluster)
    cluster.run(100)
    return judge([each if each.node == node else Report(each.node) for each in reports_of(cluster)])
