"""Clients for a whole cluster: redis-py's, which find a node for each request and go on when one dies.

`caller` carries out every command and pipeline, and is the place to begin reading. It is written once, as
coroutines. With threads (`client`, `connections`) they block and never suspend; with asyncio (`asynchronous`,
`async_connections`) they are awaited. `travelling` and `pool` hold what both kinds of connections share.

`members` knows the nodes, `guide` keeps that up to date, and `commands` chooses a node for a command. `call`
decides what is sent again, with `numbers`, `patience` and `outcomes`. `sessions` and `near` keep reads in
order. `leases` builds on any client. `adapter` holds everything that depends on the version of redis-py.
"""

from comity.client.adapter import IncompatibleRedisError
from comity.client.async_client import AsyncClient
from comity.client.client import Client
from comity.client.errors import NotDoneError, UnknownOutcomeError

__all__ = ["AsyncClient", "Client", "IncompatibleRedisError", "NotDoneError", "UnknownOutcomeError"]
