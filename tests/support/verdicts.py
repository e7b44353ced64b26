"""The reports from which the verdict on a cluster's health is made, taken from an in-memory cluster."""

import json

from tests.support.memory_cluster import Cluster

from comity.node.status.survey import Report


def reports_of(cluster: Cluster) -> list[Report]:
    """Ask every node, as `comity status` does."""

    def ask(node: int) -> Report:
        if (host := cluster.hosts.get(node)) is None:
            return Report(node, error="Connection refused")
        return Report(node, *json.loads(json.dumps([host.status(), host.cluster_status.to_json()])))

    return [ask(node) for node in range(1, cluster.count + 1)]
