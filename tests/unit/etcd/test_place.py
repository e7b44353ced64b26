"""A front changes nothing in a cluster whose format lacks the map."""

import asyncio
import json

import pytest
import redis

from comity.etcd import place
from comity.etcd.errors import RefusedError
from comity.formats.versions import WITH_REVISIONED_MAPS


@pytest.mark.parametrize("keyspaces", [[], [[b"etcd"]]])
@pytest.mark.parametrize(
    ("is_ready", "error", "text"),
    [(True, RefusedError, "comity upgrade finalize"), (False, redis.ConnectionError, "starting")],
)
def test_older_format_is_refused_once_the_node_knows_it(keyspaces, is_ready, error, text):
    status = {"format": WITH_REVISIONED_MAPS - 1, "ready": is_ready, "health": "starting"}
    replies = {("KEYSPACE", "LIST"): keyspaces, ("EXISTS", b"etcd:map"): 0}
    replies["COMITY.STATUS", "JSON"] = json.dumps(status)

    async def ask(*words):
        return replies[words]

    with pytest.raises(error, match=text):
        asyncio.run(place.open_map(ask, "etcd", 0))
