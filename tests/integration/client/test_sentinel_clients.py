"""Unmodified Redis Sentinel clients fail over when a node dies."""

from typing import Any

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, Node

pytestmark = pytest.mark.slow


def switch_of(master: str, subscription: Any) -> list[str] | None:
    """Return the next announcement if it is about `master`. The shared cluster has other keyspaces too."""
    message = subscription.get_message(timeout=0.1)
    words = message["data"].decode().split() if message else []
    return words if words[:1] == [master] else None


def test_sentinel_client_fails_over_when_its_node_is_killed(cluster: Cluster) -> None:
    addresses = [(endpoint.host, endpoint.redis_port) for endpoint in cluster.endpoints]
    sentinel: Any = Sentinel(addresses, socket_timeout=2.0)  # type: ignore[no-untyped-call]
    retry = Retry(ConstantBackoff(0.05), 100)
    master = sentinel.master_for("default", socket_timeout=2.0, retry=retry)

    def announced_leader() -> Node | None:
        node = cluster.wait_leader()
        return node if sentinel.discover_master("default") == addresses[node.number - 1] else None

    leader = until("the master is the leader", announced_leader)
    assert master.set("key", "before")
    replica = sentinel.slave_for("default", socket_timeout=2.0)
    assert replica.get("key") == b"before"

    other = next(node for node in cluster.nodes if node.number != leader.number)
    with other.client() as client, client.pubsub() as subscription:
        subscription.subscribe("+switch-master")
        assert subscription.get_message(timeout=30)["type"] == "subscribe"
        leader.kill()
        assert master.set("key", "after"), "no error, though its node is gone"
        assert master.get("key") == b"after"
        *_, host, port = until("another master", lambda: switch_of("default", subscription))
    assert (host, int(port)) in addresses
    assert (host, int(port)) != (leader.endpoint.host, leader.endpoint.redis_port)
    with pytest.raises(redis.sentinel.MasterNotFoundError):
        sentinel.discover_master("nothing")
