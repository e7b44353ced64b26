"""Tombstones of CLIENT ONCE sessions that were evicted from the session table.

A retry from an evicted client must not be mistaken for the first request of a new one. So each eviction
stores a 16-byte hash of the client ID (a "trace") under the current time period. Whole periods expire by the
log's timestamps, identically on every replica.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b

from comity.store.engines import Engine, layout
from comity.store.limits import ReplicatedLimits

RETENTION_PERIODS = 4
"""The retention time is divided into this many periods. The current period is kept in addition."""

CLIENT_HASH_BYTES = 16
PERIOD_BYTES = 4

Period = tuple[int, int, bytes]
"""(period number, tombstone count, XOR of the tombstones): a summary on which replicas must agree."""


class ExpiredSessions:
    """The tombstones of one group's evicted client sessions, grouped by time period."""

    __slots__ = (
        "_added_tombstones",
        "_engine",
        "_family",
        "_flushing_tombstones",
        "_has_expired_periods",
        "_limits",
        "_periods",
        "import_count",
    )

    def __init__(
        self, engine: Engine, prefix: bytes, limits: ReplicatedLimits, periods: Iterable[Period] = ()
    ) -> None:
        self._engine = engine
        self._family = layout.family_prefix(prefix, layout.FAMILY_FORGOTTEN)
        self._limits = limits
        self._periods = {number: (count, int.from_bytes(mixed, "big")) for number, count, mixed in periods}
        """For each period number, the count of its tombstones and their XOR."""
        self._added_tombstones: dict[bytes, None] = {}
        self._flushing_tombstones: dict[bytes, None] = {}
        self._has_expired_periods = False
        """Whether the engine still holds expired periods, which the next flush deletes."""
        self.import_count = 0
        """The number of times this replica has merged session tombstones from another group since it was
        loaded.
        """

    def __len__(self) -> int:
        return sum(count for count, _ in self._periods.values())

    @property
    def full(self) -> bool:
        """Whether the tombstone limit is reached, in which case new sessions are rejected."""
        return len(self) >= self._limits.forgotten_clients

    def add(self, client: bytes, now_ms: int) -> None:
        """Add a tombstone for a client whose session was just evicted."""
        period = self._drop_old_periods(now_ms)
        trace = _client_hash(client)
        count, mixed = self._periods.get(period, (0, 0))
        self._periods[period] = (count + 1, mixed ^ int.from_bytes(trace, "big"))
        self._added_tombstones[layout.tombstone_suffix(period, trace)] = None

    def contains(self, client: bytes, now_ms: int) -> bool:
        """Return True if the client's session was evicted within the retention time."""
        self._drop_old_periods(now_ms)
        return self.has_tombstone(client)

    def has_tombstone(self, client: bytes) -> bool:
        """Like `contains`, but expire nothing, so that it can be called outside a log entry."""
        if not self._periods:
            return False
        trace = _client_hash(client)
        places = [layout.tombstone_suffix(period, trace) for period in self._periods]
        if any(place in self._added_tombstones or place in self._flushing_tombstones for place in places):
            return True
        family = self._family
        return any(found is not None for found in self._engine.get_many([family + place for place in places]))

    def expire(self, now_ms: int) -> None:
        """Drop the periods that are older than the retention time."""
        if self._periods:
            self._drop_old_periods(now_ms)

    def merge(self, places: Iterable[bytes], now_ms: int) -> None:
        """Merge tombstones from a migration source, each given as period || client hash."""
        self.import_count += 1
        oldest = self._drop_old_periods(now_ms) - RETENTION_PERIODS
        for place in places:
            period = int.from_bytes(place[:PERIOD_BYTES], "big")
            known = (
                place in self._added_tombstones
                or place in self._flushing_tombstones
                or self._engine.get(self._family + place)
            )
            if period >= oldest and known in (False, None):
                count, mixed = self._periods.get(period, (0, 0))
                self._periods[period] = (count + 1, mixed ^ int.from_bytes(place[PERIOD_BYTES:], "big"))
                self._added_tombstones[place] = None

    def flushed_tombstones(self, start: bytes) -> Iterator[bytes]:
        """Yield the stored tombstones (period || client hash) in order from `start`. Do not flush while
        iterating.
        """
        if not self._periods:
            return
        start = max(start, layout.tombstone_period_prefix(min(self._periods)))  # Earlier ones are deleted.
        for key, _ in self._engine.scan(self._family + start, layout.prefix_end(self._family)):
            yield key[len(self._family) :]

    def unflushed_tombstones(self) -> list[bytes]:
        """Return the tombstones (period || client hash) that may not be in the engine yet."""
        return [*self._added_tombstones, *self._flushing_tombstones]

    def _drop_old_periods(self, now_ms: int) -> int:
        """Drop the tombstones of time periods beyond the retention time, and return the number of the current
        period.
        """
        now = now_ms * RETENTION_PERIODS // self._limits.forgotten_ms
        for period in [period for period in self._periods if period < now - RETENTION_PERIODS]:
            del self._periods[period]
            self._has_expired_periods = True
        return now

    # -- persistence

    def begin_flush(self) -> tuple[list[bytes], list[tuple[bytes, bytes]]]:
        """Return the engine keys to write, and the key ranges to delete first."""
        self._flushing_tombstones, self._added_tombstones = self._added_tombstones, {}
        cleared = []
        if self._has_expired_periods:
            self._has_expired_periods = False
            first = min(self._periods, default=None)
            end = (
                layout.prefix_end(self._family)
                if first is None
                else self._family + layout.tombstone_period_prefix(first)
            )
            cleared.append((self._family, end))
        return [self._family + place for place in self._flushing_tombstones], cleared

    def end_flush(self) -> None:
        """Release the tombstones that the completed flush has written."""
        self._flushing_tombstones = {}

    def periods(self) -> list[Period]:
        """Return the number, tombstone count and checksum of each time period, oldest first, for the group's
        meta record and its state digest.
        """
        return [
            (number, count, mixed.to_bytes(CLIENT_HASH_BYTES, "big"))
            for number, (count, mixed) in sorted(self._periods.items())
        ]


def _client_hash(client: bytes) -> bytes:
    return blake2b(client, digest_size=CLIENT_HASH_BYTES).digest()
