"""The cluster ID in a front's responses, which differs between the stores of one cluster.

It derives from the cluster's own ID and a suffix in the store's roster. The suffix is empty for a store that
clients know from a release without suffixes, and for the usual first store, so that fronts of both agree.
"""

from contextlib import suppress

import redis

from comity.client.errors import reply_code
from comity.etcd import place
from comity.etcd.connections import Ask
from comity.etcd.options import DEFAULT_KEYSPACE
from comity.formats.keyspace_names import store_key
from comity.formats.resp import as_mapping
from comity.keyspaces.front_roster import ID_SUFFIX, roster_key
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING


async def open_store(ask: Ask, keyspace: str, seen_revision: int) -> tuple[bytes, int]:
    """Call `place.open_map`. Return the text from which the store's ID derives, and the revision."""
    suffix = await _proposed_suffix(ask, keyspace)
    cluster, revision = await place.open_map(ask, keyspace, seen_revision)
    key = roster_key(keyspace)
    if ID_SUFFIX not in (roster := as_mapping(await ask("HGETALL", key))):
        try:
            await ask("HSETEX", key, "FNX", "FIELDS", 1, ID_SUFFIX, suffix)
        except redis.ResponseError as error:
            if reply_code(error) not in ("OOM", "MISCONF"):  # Without space, reads and deletions still work.
                raise
        roster = as_mapping(await ask("HGETALL", key))
    return cluster + roster.get(ID_SUFFIX, suffix), revision


async def _proposed_suffix(ask: Ask, keyspace: str) -> bytes:
    """Return the suffix for a store that has none. In doubt, that leaves its ID as it was."""
    with suppress(redis.ResponseError, IndexError):  # `open_map` says what is wrong with the server.
        if cluster := (await ask("CONFIG", "GET", CLUSTER_ID_SETTING))[1]:
            was_served = (await ask("REV.INFO", store_key(keyspace)))[7] == cluster
            return b"" if was_served else keyspace.encode()
        return b"" if keyspace == DEFAULT_KEYSPACE else keyspace.encode()
    return b""
