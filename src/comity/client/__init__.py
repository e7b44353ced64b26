"""Cluster-aware redis-py clients, which route each request to a suitable node and fail over.

Start reading at `executor`, which runs every command and pipeline. It is written once, as coroutines. With
threads (`client`, `connections`) they block and never suspend; with asyncio (`async_client`,
`async_connections`) they are awaited. Both share `failover` and `pool`.

`topology` tracks the nodes, `discovery` refreshes it, and `commands` picks a node for a command. `call`
decides what may be retried, using `request_ids`, `retry` and `errors`. `sessions` and `near_cache` preserve
session guarantees. `leases` works with any client. `adapter` isolates all dependence on the redis-py version.
"""

from comity.client.adapter import IncompatibleRedisError
from comity.client.async_client import AsyncClient
from comity.client.client import Client
from comity.client.errors import NotDoneError, UnknownOutcomeError

__all__ = ["AsyncClient", "Client", "IncompatibleRedisError", "NotDoneError", "UnknownOutcomeError"]
