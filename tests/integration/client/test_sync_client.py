"""`comity.Client`, the cluster-aware redis-py client, against a real cluster."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster
from comity.client import leases
from comity.ops.stopwatch import Stopwatch

pytestmark = pytest.mark.slow


def client_of(cluster: Cluster, **options: Any) -> comity.Client:
    return comity.Client(nodes=[endpoint.redis_address for endpoint in cluster.endpoints], **options)


def test_client_discovers_all_nodes_from_one_address(cluster: Cluster) -> None:
    endpoint = cluster.node(2).endpoint
    with comity.Client(endpoint.host, endpoint.redis_port, decode_responses=True) as client:
        assert client.set("greeting", "hello")
        assert client.get("greeting") == "hello"
        assert set(client.caller.members.member_by_address) == {
            each.redis_address for each in cluster.endpoints
        }
        assert client.gauges["in_use"] == 0


def test_writes_apply_exactly_once_across_leader_kills(cluster: Cluster) -> None:
    written, waits, watch = [0] * 8, [0.0] * 8, Stopwatch()
    with client_of(cluster) as client:
        client.ping()
        ended = threading.Event()

        def write(number: int) -> None:
            while not ended.is_set():
                began_s = watch.elapsed_s()
                client.incr("count")
                with client.pipeline() as pipe:
                    pipe.incr("first").incr("second").execute()
                with client.pipeline(transaction=False) as pipe:
                    pipe.incr("third").get("third").execute()
                waits[number] = max(waits[number], watch.elapsed_s() - began_s)
                written[number] += 1

        def await_progress() -> None:
            wanted = max(written) + 10
            until("more writes", lambda: min(written) >= wanted or any(each.done() for each in writers))

        for _ in range(2):
            cluster.start()
            ended.clear()
            with ThreadPoolExecutor(8) as threads:
                writers = [threads.submit(write, number) for number in range(8)]
                try:
                    await_progress()
                    cluster.wait_leader().kill()
                    await_progress()
                finally:
                    ended.set()
            for each in writers:
                each.result()
        expected = [str(sum(written)).encode()] * 4
        assert client.mget("count", "first", "second", "third") == expected
    assert max(waits) < 5.0


@pytest.mark.parametrize("times_out", [False, True])
def test_exhausted_pool_queues_callers_until_wait_timeout(cluster: Cluster, times_out: bool) -> None:
    with (
        client_of(cluster, max_connections=1, wait_s=0.3 if times_out else 30, call_s=30) as client,
        client_of(cluster) as other,
        ThreadPoolExecutor(2) as threads,
    ):
        client.set("key", "value")
        blocked = threads.submit(client.blpop, ["a"], timeout=30)
        until("the connection is taken", lambda: client.gauges["in_use"])
        if times_out:
            with pytest.raises(redis.ConnectionError, match="raise max_connections"):
                client.get("key")
            other.rpush("a", 1)
        else:
            queued = threads.submit(client.get, "key")
            until("the call is queued", lambda: client.gauges["waiting"])
            other.rpush("a", 1)
            assert queued.result() == b"value"
        assert blocked.result()
        assert client.get("key") == b"value"


def test_fencing_token_increases_and_rejects_earlier_lease_holder(cluster: Cluster) -> None:
    with client_of(cluster) as client:
        first, second = (leases.Lease(client, "jobs", lease_s=4.0, holder=name) for name in ("a", "b"))
        with first:
            assert first.held
            assert first.holders() == ["a"]
            assert not second.acquire(timeout_s=0.2)
            time.sleep(4.1)
            assert first.held, "the lease is renewed"
            number = first.number
        assert second.acquire()
        assert second.number > number
        assert leases.write(client, "guarded", "b", second.number)
        assert not leases.write(client, "guarded", "a", number)
        assert client.hget("guarded", "value") == b"b"
        second.release()
        with pytest.raises(leases.NotHeldError):
            second.release()
        places = [leases.Lease(client, "places", count=2) for _ in range(3)]
        assert [place.acquire(timeout_s=0.1) for place in places] == [True, True, False]
        for place in places[:2]:
            place.release()


def test_session_token_gives_read_your_writes_across_nodes_and_clients(cluster: Cluster) -> None:
    cluster.change("KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip")
    with client_of(cluster, balancer="round-robin") as client:
        for number in range(100):
            client.set("carts:1", number)
            assert int(client.get("carts:1") or -1) == number
            if number % 10 == 0:
                with client_of(cluster, balancer="round-robin") as other:
                    other.session = client.session
                    assert int(other.get("carts:1") or -1) >= number


def test_near_cache_reads_own_writes_and_is_invalidated(cluster: Cluster) -> None:
    with client_of(cluster, level="session", near_cache=100) as client, client_of(cluster) as other:
        for number in range(200):
            client.set("key", number)
            assert int(client.get("key") or -1) == number
            assert int(client.get("key") or -1) == number
        near = client.near
        assert near is not None
        assert near.hits > 0
        other.set("key", "changed")
        until("the cached value is invalidated", lambda: client.get("key") == b"changed", 5)
        for number in range(300):
            client.get(f"many:{number}")
        assert len(near) <= 100
        cluster.wait_leader().kill()
        client.set("key", "after")
        assert client.get("key") == b"after"


def test_client_with_stale_routes_follows_keyspace_changes(cluster: Cluster) -> None:
    with client_of(cluster) as client, cluster.node(1).client(10.0) as plain_client:
        cluster.change("KEYSPACE", "CREATE", "orders", "REPLICATION", "raft")
        client.ping()
        client.set("orders:1", "a")
        with ThreadPoolExecutor(1) as thread:
            migration = thread.submit(cluster.change, "KEYSPACE", "ALTER", "orders", "REPLICATION", "gossip")
            until("the migration is over", lambda: client.set("orders:1", "b") and migration.done())
            migration.result()
        info = json.loads(plain_client.execute_command("KEYSPACE", "INFO", "orders"))
        assert info["replication"] == "gossip"
        client.set("orders:1", "c")
        assert client.get("orders:1") == b"c"
        cluster.change("KEYSPACE", "CREATE", "many", "SHARDS", "4")
        assert client.mset({f"many:{number}": number for number in range(20)})
        assert client.delete(*[f"many:{number}" for number in range(20)]) == 20


def test_client_works_for_user_with_minimal_permissions(cluster: Cluster) -> None:
    with cluster.node(1).client(10.0) as plain_client:
        plain_client.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~app:*", "+get", "+set")
    with client_of(cluster, username="app", password="secret") as client:
        assert client.set("app:1", "x")
        assert client.get("app:1") == b"x"
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("other")


def test_definite_failure_is_distinguished_from_unknown_outcome(cluster: Cluster) -> None:
    """This test comes last in the folder, because any later one would have to restart every node."""
    with client_of(cluster, call_s=3) as client:
        client.set("key", "value")
        with pytest.raises(redis.ResponseError, match="not an integer"):
            client.incr("key")
        for node in cluster.nodes:
            node.kill()
        with pytest.raises((comity.NotDoneError, comity.UnknownOutcomeError)):
            client.set("key", "other")
        with pytest.raises(comity.NotDoneError):
            client.set("key", "other")
