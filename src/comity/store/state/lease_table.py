"""The TTLs that are leases, and so start again after an outage; see COMITY.LEASE.

The log does not tell an idle shard from one that is down. So once half of a lease has passed without a
renewal, the leader owes a log entry at each `_STEPS`th of its TTL. If that entry is late, the holder could
not have renewed either, and the lease starts again in full. A lease that is renewed in time costs no entry.

A lease only ever gets longer here, so its holder may still count from its last renewal.
"""

import heapq
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

_STEPS = 8
_MIN_LATENESS_MS = 500
"""An entry is late after one step, but not before this time."""
_MAX_BYTES, _LEASE_BYTES = 1 << 20, 40
"""The limit of the table, which every flush writes whole, and what a lease counts for beside its name.

All these constants are part of cluster format 17.
"""

Name = tuple[bytes, ...]
"""A key, or a key and one of its hash fields."""


class Lease(NamedTuple):
    """A TTL as it was last set. It is void once its key has another expiry time."""

    ttl_ms: int
    expires_ms: int
    check_ms: int
    """When the next log entry is owed."""

    @property
    def step_ms(self) -> int:
        """The time between two entries that are owed."""
        return max(1, self.ttl_ms // _STEPS)

    def was_interrupted(self, before_ms: int, now_ms: int) -> bool:
        """Return whether there was an outage between two consecutive entries."""
        return now_ms - max(self.check_ms, before_ms) > max(self.step_ms, _MIN_LATENESS_MS)


def starting_at(now_ms: int, ttl_ms: int) -> Lease:
    """Return a lease that has just been renewed."""
    return Lease(ttl_ms, now_ms + ttl_ms, now_ms + (ttl_ms + 1) // 2)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[Name, Lease]]).decode


def _size_of(name: Name) -> int:
    return _LEASE_BYTES + sum(map(len, name))


class LeaseTable:
    """One group's leases. They are replicated state, which is stored in the meta record."""

    def __init__(self, encoded: bytes = b"") -> None:
        self.leases: dict[Name, Lease] = dict(_decode(encoded)) if encoded else {}
        self._bytes = sum(map(_size_of, self.leases))
        self._checks: list[tuple[int, Name]] = []
        """A heap, which also has outdated entries."""
        self._rebuild_checks()

    def encode(self) -> bytes:
        """Return the stored form, which is empty for an empty table."""
        return _encode(sorted(self.leases.items())) if self.leases else b""

    def put(self, name: Name, lease: Lease) -> bool:
        """Add or replace a lease. Return False if the table is full."""
        if name not in self.leases:
            if self._bytes + _size_of(name) > _MAX_BYTES:
                return False
            self._bytes += _size_of(name)
        self.leases[name] = lease
        heapq.heappush(self._checks, (lease.check_ms, name))
        if len(self._checks) > 2 * len(self.leases) + 64:
            self._rebuild_checks()
        return True

    def remove(self, name: Name) -> None:
        """Forget a lease, if there is one."""
        if self.leases.pop(name, None) is not None:
            self._bytes -= _size_of(name)

    def next_check_ms(self) -> int | None:
        """Return when the next log entry is owed, if one is."""
        while self._checks:
            check_ms, name = self._checks[0]
            if name in self.leases and self.leases[name].check_ms == check_ms:
                return check_ms
            heapq.heappop(self._checks)
        return None

    def take_due(self, now_ms: int) -> Iterator[tuple[Name, Lease]]:
        """Remove and yield the leases that are owed an entry by `now_ms`."""
        while (check_ms := self.next_check_ms()) is not None and check_ms <= now_ms:
            name = self._checks[0][1]
            lease = self.leases[name]
            self.remove(name)
            yield name, lease

    def _rebuild_checks(self) -> None:
        self._checks = sorted((lease.check_ms, name) for name, lease in self.leases.items())
