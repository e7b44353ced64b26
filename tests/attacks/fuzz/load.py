"""Background writers for a cluster under attack, which track acknowledged writes."""

import threading
import time
from collections.abc import Iterator
from typing import Any

from tests.support.real_nodes import NodeProcess, RespConnection
from tests.support.waiting import until

KEYSPACES = {
    f"kept-{protocol}": protocol for protocol in ("paxos", "primary-backup", "chain", "quorum", "gossip")
}
"""The keyspaces besides `default`. The fuzzer never generates these names as arguments, because any writer
may drop a keyspace.
"""
NO_COUNTERS = frozenset({"kept-quorum"})
KEYS = 50
PAUSE_S = 0.005


class Writer(threading.Thread):
    """A thread that sets its own keys to increasing numbers and increments a counter, in one keyspace through
    one node.

    `slowest_s` is the highest write latency, and `acknowledged` counts successful writes.
    """

    def __init__(self, node: NodeProcess, keyspace: str) -> None:
        super().__init__(daemon=True)
        self.node = node
        prefix = "" if keyspace == "default" else f"{keyspace}:"
        self.name = f"{prefix}writer{node.number}"
        self.counts = keyspace not in NO_COUNTERS
        self.over = threading.Event()
        self.slowest_s = 0.0
        self.acknowledged = 0
        self.possible: dict[str, set[int]] = {}
        """The values that each key may hold now, given writes with unknown outcomes."""

    def run(self) -> None:
        """Write until `over` is set."""
        number = 0
        connection: RespConnection | None = None
        while not self.over.wait(PAUSE_S):
            number += 1
            began_s = time.monotonic()
            try:
                connection = connection or self.node.connect()
                if self.counts and number % 2:
                    self._count(connection)
                else:
                    self._set(connection, f"{self.name}.{number % KEYS}", number)
            except OSError:
                connection = None
            self.slowest_s = max(self.slowest_s, time.monotonic() - began_s)

    def _set(self, connection: RespConnection, key: str, number: int) -> None:
        self.possible.setdefault(key, {0}).add(number)
        if connection("SET", key, str(number)) == b"OK":
            self.acknowledged += 1
            self.possible[key] = {number}

    def _count(self, connection: RespConnection) -> None:
        key = f"{self.name}.count"
        possible = self.possible.setdefault(key, {0})
        possible |= {count + 1 for count in possible}
        count = connection("INCR", key)
        if type(count) is int:
            self.acknowledged += 1
            self.possible[key] = {count} & possible

    def lost(self, nodes: list[NodeProcess]) -> Iterator[str]:
        """Yield a description of the first lost acknowledged write on each node."""
        for node in nodes:
            connection = node.connect()
            for key, possible in self.possible.items():
                found: Any = None

                def kept(
                    key: str = key, possible: set[int] = possible, connection: RespConnection = connection
                ) -> bool:
                    nonlocal found
                    found = connection("GET", key)
                    return (
                        int(found) in possible
                        if isinstance(found, bytes)
                        else found is None and 0 in possible
                    )

                try:
                    until(key, kept, 5)
                except AssertionError:
                    yield f"node {node.number} has {key} = {found}, not one of {sorted(possible)[-5:]}"
                    break
            connection.close()
