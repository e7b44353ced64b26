"""Restores the older siblings of keys into a running cluster, as the concurrent writes that they were."""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing

from comity.client.errors import reply_code
from comity.keyspaces.siblings import max_values
from comity.ops.redis_connection import execute
from comity.ops.transfer.connection import BulkConnection, is_error
from comity.ops.transfer.pins import REPLACED, TargetReplacedError
from comity.ops.transfer.target import Target
from comity.store.leaderless.registers import client_data, expires_ms


def sibling_gap(url: str, keyspace: str, siblings: Mapping[bytes, list[bytes]]) -> str:
    """Return why a keyspace of the cluster cannot hold these siblings, or "". Raises `CommandError`."""
    if not siblings:
        return ""
    info = json.loads(execute(url, "KEYSPACE", "INFO", keyspace))
    if max_values(info["replication"], info.get("options", {})) >= max(map(len, siblings.values())):
        return ""
    return "its present mode cannot hold all siblings of its keys; alter the keyspace first"


def restore_siblings(target: Target, siblings: Mapping[bytes, list[bytes]]) -> list[str]:
    """Complete keys whose newest value has been restored, and return any warnings. Raises `redis.RedisError`.

    One node takes all writes, so that their timestamps are in order.
    """
    if not siblings:
        return []
    with ExitStack() as stack:
        count = max(map(len, siblings.values()))
        clients = [stack.enter_context(closing(target.take_connection())) for _ in range(count)]
        failed = [
            key
            for key, values in siblings.items()
            if not _restore_key(clients, target.only_database, key, values)
        ]
    if not failed:
        return []
    return [
        f"siblings were not restored for {len(failed):,} of the keys, such as {repr(failed[0][:100])[1:]}"
    ]


def _restore_key(clients: Sequence[BulkConnection], database: int, key: bytes, values: list[bytes]) -> bool:
    """Have one client for each value read the key, and then write. Return whether the values were kept."""
    writers = clients[: len(values)]
    for client in writers:
        seen = client.call(b"COMITY.SIBLINGS", key)
        if is_error(seen) or not set(seen) <= set(map(client_data, values)):
            return False  # The database has another mode, or an application has written the key since.
    for client, value in zip(writers, reversed(values), strict=True):
        expiry = (b"PXAT", b"%d" % expires_ms(value)) if expires_ms(value) else ()
        command = (b"SET", key, client_data(value), *expiry) if value else (b"DEL", key)
        if is_error(reply := client.call(*command)):
            raise TargetReplacedError(database) if reply_code(reply) == REPLACED else reply
    lasting = {client_data(value) for value in values if value and not expires_ms(value)}
    seen = writers[-1].call(b"COMITY.SIBLINGS", key)
    return not is_error(seen) and lasting <= set(seen)
