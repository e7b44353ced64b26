"""Reports the changes to an external backend's keys that this node knows of, for CLIENT TRACKING BCAST.

PostgreSQL has no change feed, and no backend announces an expiry. So each node reports its own writes, and
the expiry of each key that it has read or written. A client can have cached no other key that expires.
"""

from collections.abc import Iterable
from heapq import heappop, heappush

from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, Row
from comity.replica import NEVER
from comity.store.leaderless.registers import first_deadline
from comity.store.state.probe_keys import is_probe_key
from comity.units import MIB, MILLISECOND_NS

MAX_EXPIRY_BYTES = 16 * MIB
"""If a group's expiry times take more memory, all keys are reported as changed instead."""
EXPIRY_OVERHEAD_BYTES = 200


class ChangeReports:
    """The reports of one replica. They go to `KeyRouter.backend_change_listeners`."""

    def __init__(self, context: NodeContext, router: KeyRouter, group: int) -> None:
        self.context, self.group = context, group
        self.deadline_ns = NEVER
        self._listeners = router.backend_change_listeners
        self._expiry_ms: dict[bytes, int] = {}
        """When each key is reported. Too early does no harm, because the next read adds the key again."""
        self._expiries: list[tuple[int, bytes]] = []
        """The same as a heap, which may also have later times of a key."""
        self._size_bytes = 0

    @property
    def are_wanted(self) -> bool:
        """Whether a BCAST client of any node depends on the reports."""
        return bool(self._listeners)

    def on_local_writes(self, rows: Iterable[Row]) -> None:
        """Report the keys of rows that this node has written, or may have."""
        if not self._listeners:
            return
        values = {row.place[PLACE_BYTES:]: row.value for row in rows if row.place.startswith(VALUES)}
        self.report(values)
        for key, value in values.items():
            if value and (expiry_ms := first_deadline(value)):
                self.expect_expiry(key, expiry_ms)

    def expect_expiry(self, key: bytes, expiry_ms: int) -> None:
        """Report a key once it, or a field of it, has expired."""
        if not self._listeners or self._expiry_ms.get(key, NEVER) <= expiry_ms:
            return
        if self._size_bytes > MAX_EXPIRY_BYTES:
            self._forget_expiries()
            self.report_all()
        self._expiry_ms[key] = expiry_ms
        self._size_bytes += len(key) + EXPIRY_OVERHEAD_BYTES
        heappush(self._expiries, (expiry_ms, key))

    def tick(self) -> None:
        """Report the keys that have expired."""
        if not self._expiries:
            return
        if not self._listeners:
            self._forget_expiries()
        expiries, now_ms, expired = self._expiries, self.context.wall_ms, []
        while expiries and expiries[0][0] < now_ms:
            expiry_ms, key = heappop(expiries)
            self._size_bytes -= len(key) + EXPIRY_OVERHEAD_BYTES
            if self._expiry_ms.get(key) == expiry_ms:
                del self._expiry_ms[key]
                expired.append(key)
        self.deadline_ns = NEVER
        if expiries:
            self.deadline_ns = self.context.now_ns + (expiries[0][0] + 1 - now_ms) * MILLISECOND_NS
        self.report(expired)

    def _forget_expiries(self) -> None:
        self._expiry_ms, self._expiries, self._size_bytes = {}, [], 0

    def report(self, changed: Iterable[bytes]) -> None:
        """Report keys as changed."""
        if keys := [key for key in changed if not is_probe_key(key)]:
            self._tell(keys)

    def report_all(self) -> None:
        """Report that any key may have changed."""
        self._tell(None)

    def _tell(self, keys: list[bytes] | None) -> None:
        for listener in self._listeners.copy():
            listener(self.group, keys)
