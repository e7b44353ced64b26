"""Clients of CLIENT ONCE that the table keeps no more: that they were there is still known.

A request of a forgotten client must not be taken for the first of a new one. So each leaves a trace of 16
bytes in the engine, filed under the period in which it was forgotten. A period goes as a whole when its time
is over, by the stamps in the log: the same on every replica.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b

from comity.store import layout
from comity.store.engines import Engine
from comity.store.limits import ReplicatedLimits

PERIODS = 4
"""So many make up the time for which a client is known to be forgotten; the one under way comes on top."""

TRACE_BYTES = 16
PERIOD_BYTES = 4

Period = tuple[int, int, bytes]
"""(number, how many traces it has, their exclusive or): what two replicas must have in common."""


class ExpiredSessions:
    """The traces of one group, and which periods have any."""

    __slots__ = ("_added", "_engine", "_family", "_flushing", "_limits", "_over", "_periods", "imports")

    def __init__(
        self, engine: Engine, prefix: bytes, limits: ReplicatedLimits, periods: Iterable[Period] = ()
    ) -> None:
        self._engine = engine
        self._family = layout.family_prefix(prefix, layout.FAMILY_FORGOTTEN)
        self._limits = limits
        self._periods = {number: (count, int.from_bytes(mixed, "big")) for number, count, mixed in periods}
        self._added: dict[bytes, None] = {}
        self._flushing: dict[bytes, None] = {}
        self._over = False
        """Whether the engine holds periods whose time is over."""
        self.imports = 0
        """How often this replica has taken traces from another group since it started."""

    def __len__(self) -> int:
        return sum(count for count, _ in self._periods.values())

    @property
    def full(self) -> bool:
        """Whether no more clients can be forgotten, so that none may begin."""
        return len(self) >= self._limits.forgotten_clients

    def add(self, client: bytes, now_ms: int) -> None:
        """The table has just forgotten this client."""
        period = self._pass(now_ms)
        trace = _trace(client)
        count, mixed = self._periods.get(period, (0, 0))
        self._periods[period] = (count + 1, mixed ^ int.from_bytes(trace, "big"))
        self._added[layout.forgotten_place(period, trace)] = None

    def holds(self, client: bytes, now_ms: int) -> bool:
        """Whether this client was forgotten, as far back as that is known."""
        self._pass(now_ms)
        if not self._periods:
            return False
        trace = _trace(client)
        places = [layout.forgotten_place(period, trace) for period in self._periods]
        if any(place in self._added or place in self._flushing for place in places):
            return True
        family = self._family
        return any(found is not None for found in self._engine.get_many([family + place for place in places]))

    def expire(self, now_ms: int) -> None:
        """Drop the periods whose time is over."""
        if self._periods:
            self._pass(now_ms)

    def take(self, places: Iterable[bytes], now_ms: int) -> None:
        """Know of clients that another group has forgotten."""
        self.imports += 1
        oldest = self._pass(now_ms) - PERIODS
        for place in places:
            period = int.from_bytes(place[:PERIOD_BYTES], "big")
            known = place in self._added or place in self._flushing or self._engine.get(self._family + place)
            if period >= oldest and known in (False, None):
                count, mixed = self._periods.get(period, (0, 0))
                self._periods[period] = (count + 1, mixed ^ int.from_bytes(place[PERIOD_BYTES:], "big"))
                self._added[place] = None

    def flushed(self, start: bytes) -> Iterator[bytes]:
        """Of each trace that the engine has, its period and itself, in order from there on. Nothing may be
        flushed while this is consumed."""
        for key, _ in self._engine.scan(self._family + start, layout.after(self._family)):
            yield key[len(self._family) :]

    def fresh(self) -> list[bytes]:
        """The same of those that the engine may not have yet."""
        return [*self._added, *self._flushing]

    def _pass(self, now_ms: int) -> int:
        """Let go of periods whose time is over; the number of the one under way."""
        now = now_ms * PERIODS // self._limits.forgotten_ms
        for period in [period for period in self._periods if period < now - PERIODS]:
            del self._periods[period]
            self._over = True
        return now

    # -- in the engine

    def begin_flush(self) -> tuple[list[bytes], list[tuple[bytes, bytes]]]:
        """Engine keys to be put since the last time, and ranges of them to be deleted before."""
        self._flushing, self._added = self._added, {}
        cleared = []
        if self._over:
            self._over = False
            first = min(self._periods, default=None)
            end = layout.after(self._family) if first is None else self._family + layout.period(first)
            cleared.append((self._family, end))
        return [self._family + place for place in self._flushing], cleared

    def end_flush(self) -> None:
        """What was handed over is in the engine now."""
        self._flushing = {}

    def periods(self) -> list[Period]:
        """The periods, oldest first: for the meta record, and for the digest of the state."""
        return [
            (number, count, mixed.to_bytes(TRACE_BYTES, "big"))
            for number, (count, mixed) in sorted(self._periods.items())
        ]


def _trace(client: bytes) -> bytes:
    return blake2b(client, digest_size=TRACE_BYTES).digest()
