"""Replaces the keys whose replay may have gone wrong with their values on the source."""

from collections import deque
from collections.abc import Callable
from contextlib import closing

import redis

from comity.ops.follow.scans import ScratchSink
from comity.ops.importer.aof.scratch import ScratchStore
from comity.ops.importer.scanner import SourceScanner
from comity.ops.transfer.servers import SourceServers

Wants = Callable[[int, bytes], bool]
"""Returns whether a key of a database is selected."""


def reread_doubtful_keys(servers: SourceServers, store: ScratchStore, wants: Wants) -> bool:
    """Return whether there were any. The source must have no writers, and the store must have caught up.

    The keys stay in doubt, because a write that came too late would be applied to them a second time.
    """
    sink, has_any = ScratchSink(store), False
    for number, database in store.databases.items():
        if not (keys := [key for key in database.doubts if wants(number, key)]):
            continue
        has_any = True
        for key in keys:
            sink.delete(number, key)  # A scanner deletes only the keys that it has copied.
        try:
            with closing(SourceScanner(servers, sink, wants)) as scanner:
                deque(scanner.copy_named((number, key) for key in keys), maxlen=0)
        except redis.ResponseError as error:
            for key in keys:
                sink.reject(number, key, f"the source did not return its value: {error}")
    return has_any
