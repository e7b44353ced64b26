"""Hybrid logical clocks: timestamps that respect causality and stay close to physical time.

This is the algorithm in figure 5 of Sandeep Kulkarni, Murat Demirbas, Deepak Madeppa, Bharadwaj Avva, Marcelo
Leone, "Logical Physical Clocks and Consistent Snapshots in Globally Distributed Databases", OPODIS 2014.
`wall_ns` is their l, `counter` is c, and `now_ns` is pt.

For N nodes whose clocks differ by at most e ticks, the paper proves:

- If event f happened before event g, then time(f) < time(g) (theorem 1).
- The wall part is at least the node's physical time (theorem 2). If greater, it is the physical time of a
  past event (theorem 3), and so within e (corollary 1).
- The counter is at most N * (e + 1), if a node's physical clock advances between its events (corollary 3).

There are two additions to the paper. A counter overflow carries into the wall part, which preserves order.
And a remote time that is too far ahead is rejected, so that one bad clock cannot drag all others forward.
"""

from typing import Any

import msgspec
from msgspec.structs import force_setattr

from comity.clocks.fields import whole_number

COUNTER_BITS = 16
TICK_NS = 1 << COUNTER_BITS
"""The resolution of the wall part: 65.536 microseconds."""
COUNTER_LIMIT = 1 << COUNTER_BITS
"""The exclusive upper bound of the counter."""
WALL_LIMIT_NS = 1 << 64


class ClockDriftExceeded(ValueError):
    """A remote timestamp is further ahead of the local physical clock than allowed.

    Either clock may be the wrong one, so the message must not be applied.
    """

    def __init__(self, remote: HybridTime, now_ns: int, max_drift_ns: int) -> None:
        super().__init__(
            f"remote time {remote.wall_ns} ns is {remote.wall_ns - now_ns} ns ahead of this node's clock, "
            f"more than the {max_drift_ns} ns allowed"
        )
        self.remote = remote
        self.now_ns = now_ns
        self.max_drift_ns = max_drift_ns

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.remote, self.now_ns, self.max_drift_ns)


class HybridTime(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """A hybrid timestamp, which is also the entire state of a hybrid logical clock.

    `wall_ns` is in nanoseconds since the physical clocks' epoch, a multiple of `TICK_NS` below 2**64. For
    Unix time that lasts until 2554, and `pack` fits a signed 64-bit integer until 2262. `counter` is 0 to
    65,535.
    """

    wall_ns: int = 0
    counter: int = 0

    def __post_init__(self) -> None:
        if type(self.wall_ns) is not int or type(self.counter) is not int:
            for name in self.__struct_fields__:
                force_setattr(self, name, whole_number(name, getattr(self, name)))
        if not 0 <= self.wall_ns < WALL_LIMIT_NS or self.wall_ns % TICK_NS:
            raise ValueError(f"wall time must be a multiple of {TICK_NS} from 0 to 2**64: {self.wall_ns}")
        if not 0 <= self.counter < COUNTER_LIMIT:
            raise ValueError(f"the counter must be 0 to {COUNTER_LIMIT - 1}: {self.counter}")

    def tick(self, now_ns: int) -> HybridTime:
        """Return the timestamp of the next local or send event.

        The physical time `now_ns` may stall or go backwards, but the result always increases.
        """
        wall_ns = _floor_to_tick(now_ns)
        if wall_ns > self.wall_ns:
            return HybridTime(wall_ns, 0)
        return _with_counter_carry(self.wall_ns, self.counter + 1)

    def receive(self, now_ns: int, sent: HybridTime, max_drift_ns: int) -> HybridTime:
        """Return the timestamp for receiving a message with the timestamp `sent`.

        Raises `ClockDriftExceeded` if `sent` is more than `max_drift_ns` ahead of `now_ns`.
        """
        if not isinstance(sent, HybridTime):
            raise TypeError(f"sent must be a HybridTime, such as HybridTime.unpack(number), not {sent!r}")
        if not (max_drift_ns >= 1 or max_drift_ns == 0):
            raise ValueError(f"max_drift_ns must be a number of nanoseconds, not {max_drift_ns}")
        wall_ns = _floor_to_tick(now_ns)
        if sent.wall_ns > now_ns + max_drift_ns:
            raise ClockDriftExceeded(sent, now_ns, max_drift_ns)
        if wall_ns > self.wall_ns and wall_ns > sent.wall_ns:
            return HybridTime(wall_ns, 0)
        if self.wall_ns == sent.wall_ns:
            return _with_counter_carry(self.wall_ns, max(self.counter, sent.counter) + 1)
        if self.wall_ns > sent.wall_ns:
            return _with_counter_carry(self.wall_ns, self.counter + 1)
        return _with_counter_carry(sent.wall_ns, sent.counter + 1)

    def drift_ns(self, now_ns: int) -> int:
        """Return how far the wall part is ahead of a physical clock; negative if it is behind."""
        return self.wall_ns - now_ns

    def pack(self) -> int:
        """Encode the timestamp as an unsigned 64-bit integer with the same ordering.

        The upper 48 bits are the wall part and the lower 16 the counter, so the integer is also the time in
        nanoseconds, to within one tick.
        """
        return self.wall_ns | self.counter

    @classmethod
    def unpack(cls, packed: int) -> HybridTime:
        """Decode the result of `pack`. Raises `ValueError` outside 0 to 2**64 - 1."""
        return cls(packed & ~(COUNTER_LIMIT - 1), packed & (COUNTER_LIMIT - 1))


def _floor_to_tick(now_ns: int) -> int:
    if type(now_ns) is not int:
        now_ns = _nanoseconds(now_ns)
    return now_ns - now_ns % TICK_NS


def _nanoseconds(now: Any) -> int:
    """Accept a float such as `time.time() * 1e9`, but not one that is evidently in seconds."""
    if not isinstance(now, float):
        return whole_number("now_ns", now)
    if 1e10 <= now < WALL_LIMIT_NS or (now < 1e9 and now.is_integer()):
        return int(now)
    raise TypeError(f"now_ns must be in nanoseconds, such as time.time_ns(), not {now!r}")


def _with_counter_carry(wall_ns: int, counter: int) -> HybridTime:
    if counter < COUNTER_LIMIT:
        return HybridTime(wall_ns, counter)
    return HybridTime(wall_ns + TICK_NS, 0)
