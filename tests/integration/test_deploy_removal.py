"""The steps of `comity deploy remove` that change the cluster, on real processes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from tests.integration.test_rebuild import KINDS, detached, execute, voters

from comity.ops.deploy import membership
from comity.ops.deploy.cluster import Cluster
from comity.ops.login import Login


@pytest.mark.soak
def test_leader_leaves_a_cluster_at_maxmemory_and_every_keyspace_keeps_its_keys(tmp_path):
    with detached(tmp_path, "--nodes", "4") as base:
        cluster = Cluster(Login(), lambda: [f"127.0.0.1:{base + n}" for n in range(4)], print, 60)
        cluster.open_admin_ports = lambda: None  # There are no users.
        leader = cluster.state().leader.node
        others = sorted({1, 2, 3, 4} - {leader})
        port, deployment = base + others[0] - 1, SimpleNamespace(cluster=cluster, per_host=1)
        kinds = KINDS | {"pinned": f"REPLICATION raft NODES {leader},{others[0]},{others[1]}"}
        for name, words in kinds.items():
            execute(port, "KEYSPACE", "CREATE", name, *words.split())
        cluster.verify()
        for name in ("default", *kinds):
            execute(port, "SET", f"{name}:key", name)
        execute(port, "CONFIG", "SET", "maxmemory", "1")

        cluster.require_majority_without([leader])
        membership.promote(deployment, [], [leader])
        membership._move_replicas(deployment, [], [], set())
        cluster.verify()
        assert voters(port) == others
        assert [execute(port, "GET", f"{name}:key") for name in kinds] == list(kinds)
