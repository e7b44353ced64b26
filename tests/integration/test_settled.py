"""Waiting for real nodes with TLS and users, through `Cluster` and through the command line."""

import json

import pytest
import redis
from tests.support.cli_output import run_cli

from comity.chaos.cluster import Cluster
from comity.ops import login
from comity.ops.processes import ProcessFailed


@pytest.mark.slow
def test_secure_cluster_settles_and_reports_a_cancellation(capsys, monkeypatch):
    monkeypatch.setattr(login, "_current", login.current())
    with Cluster(3, secure=True) as cluster:
        monkeypatch.setenv("COMITY_CA", cluster.login.ca)
        monkeypatch.setenv("COMITY_URL", cluster.login.url(cluster.node(1).endpoint.redis_address))
        cluster.start(60)
        cluster.change("KEYSPACE", "CREATE", "k", "REPLICAS", 1, "NODES", 1)
        cluster.change("KEYSPACE", "ALTER", "k", "NODES", 2)
        with cluster.node(3).client(30) as client:
            assert json.loads(client.execute_command("KEYSPACE", "INFO", "k"))["view"]["nodes"] == [2]
            client.hset("k:unfit", "field", "value")
        assert run_cli(capsys, "status", "--wait", "--timeout", "1m")[0] == 0

        with pytest.raises(redis.ResponseError, match="'k:unfit' cannot be copied"):
            cluster.change("KEYSPACE", "ALTER", "k", "REPLICATION", "quorum")
        code, _, err = run_cli(capsys, "status", "--wait", "--timeout", "1m")
        assert (code, "the last change of keyspace 'k' was cancelled" in err) == (1, True)

        cluster.node(3).kill()
        assert cluster.settle().keys() == {1, 2}
        with pytest.raises(ProcessFailed, match="node 3 exited"):
            cluster.settle(nodes=cluster.nodes)
