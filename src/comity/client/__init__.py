"""Cluster-aware redis-py clients, which route each request to a suitable node and fail over.

Start reading at `executor`, which runs every command and pipeline. It is written once, as coroutines. In the
threaded client (`client`, `connections`) these coroutines block and never suspend; in the asyncio client
(`async_client`, `async_connections`) they are awaited. Both clients share `failover` and `pool`.

`topology` tracks the nodes, `discovery` and `async_discovery` refresh it, and `commands` picks a node. `call`
decides what may be retried, using `request_ids`, `retry` and `errors`. `sessions` preserves session
guarantees, and `near_cache` caches replies in the client's process. `leases` works with any
redis-py client. `arguments`, `options` and `urls` check what the constructors are given. `tracing` adds
calls to the caller's trace. `adapter` isolates all dependence on the redis-py version. `plain` covers the
connections that have no failover.
"""

from comity.client.adapter import IncompatibleRedisError
from comity.client.async_client import AsyncClient
from comity.client.client import Client
from comity.client.errors import NotDoneError, UnknownOutcomeError

__all__ = ["AsyncClient", "Client", "IncompatibleRedisError", "NotDoneError", "UnknownOutcomeError"]
