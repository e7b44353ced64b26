"""The near cache never returns data older than the client's session, and respects its size limits."""

import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from tests.integration.client.adapters import Connect, FaultyProxy
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster
from comity.client import adapter

NEAR: dict[str, Any] = {"level": "session", "near_cache": 5000}


def warm_cache(client: Any, key: str) -> None:
    """Read the key until it is served from the near cache."""
    hits = client.near.hits
    until("a hit", lambda: (client.get(key), client.near.hits > hits)[1], retry_on=redis.TimeoutError)


def test_change_of_any_key_invalidates_multi_key_read(connect: Connect, plain_client: redis.Redis) -> None:
    client = connect(**NEAR)
    assert client.exists("a", "b") == 0
    plain_client.set("b", 1)
    until("the change", lambda: client.exists("a", "b"), 5)


def test_keyspace_without_invalidations_is_not_cached(connect: Connect, plain_client: redis.Redis) -> None:
    client = connect(near_cache=10)
    for value in (b"old", b"new"):
        plain_client.set("carts:1", value)
        assert client.get("carts:1") == value


def test_bulk_invalidation_reaches_every_key(connect: Connect, plain_client: redis.Redis) -> None:
    client, keys = connect(**NEAR), [f"key-{at}" for at in range(1100)]
    plain_client.delete(*keys)
    for key in keys:
        client.get(key)
    plain_client.mset(dict.fromkeys(keys, 1))
    until("the change", lambda: client.get(keys[-1]))


def test_keys_equal_only_in_python_are_cached_separately(connect: Connect) -> None:
    client = connect(**NEAR, decode_responses=True)
    unhashable = bytearray(b"1") if adapter.version() >= (8, 0) else memoryview(bytearray(b"1"))
    for value in ("old", "new"):
        client.mset({"1": "whole", "1.0": "real", b"\xff": value})
        assert [client.get(key) for key in (1, 1.0, unhashable, b"\xff")] == [
            "whole",
            "real",
            "whole",
            value,
        ]


def test_cache_respects_byte_limit(connect: Connect, plain_client: redis.Redis) -> None:
    client = connect(**NEAR, near_cache_bytes=25_000)
    values = {f"large-{at}": bytes(size) for at, size in enumerate([10_000] * 5 + [30_000])}
    plain_client.mset(values)
    assert {key: client.get(key) for key in values} == values
    assert len(client.near) == 2


def test_cache_is_unused_once_keyspace_becomes_linearizable(connect: Connect, plain_client: Any) -> None:
    plain_client.execute_command("KEYSPACE ALTER weak CONSISTENCY session")
    client = connect(near_cache=10)
    warm_cache(client, "weak:1")
    plain_client.execute_command("KEYSPACE ALTER weak CONSISTENCY linearizable")

    def is_bypassed() -> bool:
        """A client that refreshes its routes before it reads the invalidation keeps the entry, unused."""
        before = client.near.hits, client.near.misses
        client.get("weak:1")
        return (client.near.hits, client.near.misses) == before and not client.caller.members.outdated

    until("reads bypass the cache", is_bypassed, 5)
    assert all(is_bypassed() for _ in range(3))


def test_cache_stops_serving_when_node_is_unresponsive(proxy: FaultyProxy) -> None:
    with comity.Client(port=proxy.port, socket_timeout=0.5, retry=Retry(NoBackoff(), 0), **NEAR) as client:
        warm_cache(client, "a")
        proxy.silent = True
        with pytest.raises(redis.TimeoutError):
            until("an error", lambda: client.get("a"), 5)


def test_concurrent_threads_read_their_own_writes(connect: Connect) -> None:
    client = connect(**NEAR)

    def work(thread: int) -> None:
        for number in range(10):
            client.set(f"thread-{thread}", number)
            assert {int(client.get(f"thread-{thread}")) for _ in range(30)} == {number}

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(8)))


def test_forked_child_does_not_share_cache_or_invalidations(
    proxy: FaultyProxy, plain_client: redis.Redis
) -> None:
    with comity.Client(port=proxy.node_port, **NEAR) as client:
        warm_cache(client, "a")
        plain_client.set("a", "new")
        if (child := os.fork()) == 0:
            try:
                os._exit(client.get("a") != b"new")
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        until("the change", lambda: client.get("a"), 5)


def test_invalid_session_token_fails_one_call_without_applying_it(connect: Connect) -> None:
    client = connect(level="session")
    client.session = "no token"
    with pytest.raises(redis.ResponseError, match="invalid session token"):
        client.incr("count")
    assert client.incr("count") == 1


@pytest.mark.slow
@pytest.mark.parametrize("connect", ["threads"], indirect=True)
def test_cache_is_never_older_than_state_the_session_has_seen(cluster: Cluster, connect: Connect) -> None:
    port = cluster.node(1).endpoint.redis_port
    client, other = connect(port=port, **NEAR), connect(port=port)
    cluster.change("KEYSPACE", "CREATE", "halves", "SHARDS", 2)
    keys = [f"halves:{at}" for at in range(4)] + ["a", "b"]
    warm_cache(client, "a")

    def pipeline(values: dict[str, int], transaction: bool) -> None:
        pipe = client.pipeline(transaction)
        for key, value in values.items():
            pipe.set(key, value)
        pipe.execute()

    def token(values: dict[str, int]) -> None:
        other.mset(values)
        client.session = other.session

    def read(values: dict[str, int]) -> None:
        other.mset(values)
        until("the values", lambda: list(map(int, client.mget(keys))) == list(values.values()))

    ways = (
        client.mset,
        partial(pipeline, transaction=True),
        partial(pipeline, transaction=False),
        token,
        read,
    )
    for number, way in enumerate(ways * 10):
        way(dict.fromkeys(keys, number))
        client.get("untouched")
        assert [int(client.get(key)) for key in reversed(keys)] == [number] * len(keys), way
