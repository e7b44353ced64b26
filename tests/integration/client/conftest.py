"""Fixtures that share one node per module and run each test with both the sync and the asyncio client."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
import redis
from tests.integration.client.adapters import BlockingWrapper, Connect, FaultyProxy

import comity
from comity.chaos.cluster import Cluster, Node


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    keyspaces = ("carts REPLICATION gossip", "many SHARDS 4", "weak CONSISTENCY session")
    with Cluster(1) as cluster:
        cluster.start()
        with cluster.node(1).client() as client:
            for words in keyspaces:
                client.execute_command(f"KEYSPACE CREATE {words}")
        yield cluster.node(1)


@pytest.fixture
def plain_client(node: Node) -> Iterator[redis.Redis]:
    with node.client() as client:
        client.delete("count", "a", "b")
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
