"""Celery, RQ and BullMQ, with their default settings, use database 1 through a gateway to five nodes.

Jobs flow during each fault, and record their runs in files.
"""

import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest
import redis
from tests.support.job_queues import PATIENCE_S, JobQueues, gateway_to
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, Node
from comity.chaos.network import Loopback

MEMBERS = 5
LIBRARIES = ("celery", "rq", "bullmq")


@pytest.fixture
def cluster(tmp_path):
    with Cluster(MEMBERS, network=Loopback(range(1, MEMBERS + 2)), directory=tmp_path / "cluster") as cluster:
        cluster.start(PATIENCE_S)
        yield cluster


@pytest.fixture
def gateway(cluster):
    node = gateway_to(cluster)
    with ExitStack() as stack:
        stack.callback(node.kill)
        node.start()
        client = stack.enter_context(redis.Redis(port=node.endpoint.redis_port, db=1))
        until("database 1", lambda: client.set("ready", 1), PATIENCE_S, retry_on=redis.RedisError)
        yield node


@pytest.fixture
def queues(gateway, tmp_path):
    url = f"redis://{gateway.endpoint.redis_address}/1"
    with closing(JobQueues(tmp_path, LIBRARIES, [url], [url])) as queues:
        yield queues


def shard_leaders(cluster):
    """Return the leader of each group of database 1, as the members report it."""
    groups = (each for node in cluster.nodes for each in (node.status() or {}).get("groups", {}).items())
    return {name: group.get("leader") for name, group in groups if name.startswith(":db1")}


def busiest_leader(cluster):
    leaders = until("a leader", lambda: Counter(filter(None, shard_leaders(cluster).values())))
    return cluster.node(leaders.most_common(1)[0][0])


@pytest.mark.parametrize(
    ("jobs", "restarts", "outage_s"),
    [pytest.param(3, 1, 8, id="short"), pytest.param(10, MEMBERS, 20, id="full", marks=pytest.mark.soak)],
)
def test_each_job_runs_once_and_no_library_sees_an_error(queues, cluster, gateway, jobs, restarts, outage_s):
    def bring_back(node):
        node.resume()
        node.start()
        queues.wait_healthy(cluster.nodes)
        queues.run_more(jobs)

    queues.start_producers()
    queues.run_more(jobs)

    (first_shard,) = until("the first shard", lambda: shard_leaders(cluster))
    with gateway.client(PATIENCE_S) as operator:
        operator.execute_command("KEYSPACE", "ALTER", ":db1", "SHARDS", 4)
    queues.wait("four shards", lambda: len(now := shard_leaders(cluster)) == 4 and first_shard not in now)
    queues.run_more(jobs)

    for fail in (Node.kill, Node.pause):
        fail(leader := busiest_leader(cluster))
        queues.run_more(jobs)
        bring_back(leader)

    leader = busiest_leader(cluster)
    for node in sorted(cluster.nodes, key=lambda node: node is not leader)[:restarts]:
        assert node.stop() == 0
        bring_back(node)

    queues.drain()
    assert queues.jobs("ran") == queues.jobs("sent")
    assert queues.complaints() == {}

    with gateway.client(PATIENCE_S) as operator:
        operator.config_set("comity-outage", "wait")
    for node in cluster.nodes[: MEMBERS // 2 + 1]:
        node.pause()
    time.sleep(outage_s)
    cluster.restore_paused()
    queues.wait_healthy(cluster.nodes)
    queues.start_producers()
    queues.run_more(jobs)
    queues.drain()
    assert queues.jobs("ran") == queues.jobs("sent")
