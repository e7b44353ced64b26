"""Fixtures that share a node and a cluster, and run each test with both the sync and the asyncio client."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
import redis
from tests.integration.client.adapters import BlockingWrapper, Connect, FaultyProxy
from tests.integration.client.nodes import node_with_keyspaces
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster, Node

KEYS = ("a", "b", "count", "first", "key", "second", "third")
"""The keys that several tests use. Each test starts without them."""


@pytest.fixture(scope="package")
def node() -> Iterator[Node]:
    yield from node_with_keyspaces()


@pytest.fixture(scope="package")
def shared_cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """Three settled nodes that a test may kill or pause. Keyspaces remain, so they need unique names."""
    with shared_cluster.node(1).client(10.0) as client:
        until("the keys are gone", lambda: client.delete(*KEYS) == 0, retry_on=redis.RedisError)
    yield shared_cluster
    crashes = [node.tail() for node in shared_cluster.nodes if node.crashed()]
    shared_cluster.restore()
    assert not crashes


@pytest.fixture
def plain_client(node: Node) -> Iterator[redis.Redis]:
    with node.client() as client:
        client.delete(*KEYS)
        yield client


@pytest.fixture
def proxy(node: Node, plain_client: redis.Redis) -> Iterator[FaultyProxy]:
    with closing(FaultyProxy(node.endpoint.redis_port)) as proxy:
        yield proxy


@pytest.fixture(params=["threads", "asyncio"])
def connect(request: pytest.FixtureRequest, proxy: FaultyProxy) -> Iterator[Connect]:
    loop = asyncio.new_event_loop()
    running = threading.Thread(target=loop.run_forever, daemon=True)
    running.start()

    def connect(**options: Any) -> Any:
        options = {"host": "127.0.0.1", "port": proxy.port, **options}
        if request.param == "threads":
            return clients.enter_context(comity.Client(**options))
        client = BlockingWrapper(comity.AsyncClient(**options), loop)
        clients.callback(client.aclose)
        return client

    with ExitStack() as clients:
        yield connect
    loop.call_soon_threadsafe(loop.stop)
    running.join()
    loop.close()
