"""Lets only one restore in place run on a cluster.

A restore names a connection to every node, and then looks for other connections with such a name. Of two
restores, at least one sees the other. The lock stores nothing, so a flush does not erase it, and it ends
when its process is killed.
"""

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import redis

from comity.ops.errors import CommandError
from comity.ops.node_status import query_members
from comity.ops.redis_connection import connect

NAME_PREFIX = "comity-undo-"


@contextmanager
def lock_cluster(url: str) -> Iterator[None]:
    """Keep other restores in place from starting. Raise `CommandError` if one is running."""
    name = NAME_PREFIX + secrets.token_hex(8)
    addresses, errors = [member.redis for member in query_members(url) if member.status], []
    with ExitStack() as stack:
        for address in addresses:
            try:
                client = stack.enter_context(connect(address))
                client.client_setname(name)
                connections = client.client_list()
                with suppress(redis.ResponseError):  # A node does not close an idle subscriber.
                    client.execute_command("SUBSCRIBE", name)
            except redis.RedisError as error:
                errors.append(f"{address}: {error}")
                continue
            for each in connections:
                if each["name"].startswith(NAME_PREFIX) and each["name"] != name:
                    raise CommandError(
                        f"nothing was changed: another `restore --before` is running, as client "
                        f"{each['addr']} of {address}; wait for it, or use CLIENT KILL if its host is down",
                        1,
                    )
        if 2 * len(errors) >= len(addresses):
            raise CommandError(f"nothing was changed: cannot list the clients of {'; '.join(errors)}", 1)
        yield
