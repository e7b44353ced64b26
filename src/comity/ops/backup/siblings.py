"""Restores the older siblings of keys into a running cluster, as the concurrent writes that they were."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import redis

from comity.ops.node_status import query_members
from comity.ops.redis_connection import connect
from comity.store.leaderless.registers import client_data, expires_ms


def restore_siblings(url: str, database: int, siblings: Mapping[bytes, list[bytes]]) -> list[str]:
    """Complete keys whose newest value has been restored, and return any warnings. Raises `redis.RedisError`.

    One node takes all writes, so that their timestamps are in order.
    """
    if not siblings:
        return []
    address = next(each.redis for each in query_members(url) if each.status)
    with ExitStack() as stack:
        count = max(map(len, siblings.values()))
        clients = [stack.enter_context(connect(address, as_text=False)) for _ in range(count)]
        for client in clients:
            client.connection_pool.connection_kwargs["db"] = database
        failed = [key for key, values in siblings.items() if not _restore_key(clients, key, values)]
    if not failed:
        return []
    return [
        f"siblings were not restored for {len(failed):,} of the keys, such as {repr(failed[0][:100])[1:]}"
    ]


def _restore_key(clients: Sequence[Any], key: bytes, values: list[bytes]) -> bool:
    """Have one client for each value read the key, and then write. Return whether the values were kept."""
    writers = clients[: len(values)]
    try:
        seen = {each for client in writers for each in client.execute_command("COMITY.SIBLINGS", key)}
    except redis.ResponseError:  # The database has another replication mode.
        return False
    if not seen <= set(map(client_data, values)):  # An application has written the key since.
        return False
    for client, value in zip(writers, reversed(values), strict=True):
        if value:
            client.set(key, client_data(value), pxat=expires_ms(value) or None)
        else:
            client.delete(key)
    lasting = {client_data(value) for value in values if value and not expires_ms(value)}
    return lasting <= set(writers[-1].execute_command("COMITY.SIBLINGS", key))
