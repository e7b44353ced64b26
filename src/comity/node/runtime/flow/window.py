"""The limit on the unconfirmed bytes of one link.

The window is the measured delivery rate times the round trip, plus a short queue. As in LEDBAT (RFC 6817),
the queue is the one-way delay above its minimum, so neither traffic in the other direction nor the offset
between the clocks counts. As in BBR, the window briefly shrinks now and then to measure that minimum again.
"""

from typing import NamedTuple

from comity.replica import NEVER
from comity.units import KIB, MIB, MILLISECOND_NS, SECOND_NS

MIN_WINDOW_BYTES = 32 * KIB
INITIAL_WINDOW_BYTES = 128 * KIB
LOCAL_WINDOW_BYTES = 1 * MIB
"""The largest window without distance. It limits the queue if a link suddenly becomes narrow."""
MAX_WINDOW_BYTES = 16 * MIB
"""The largest window, which needs a round trip of `DISTANT_NS`."""
DISTANT_NS = 200 * MILLISECOND_NS
TARGET_DELAY_NS = 20 * MILLISECOND_NS
"""The queue that bulk data may build up in front of a heartbeat."""
MAX_PAUSE_NS = 100 * MILLISECOND_NS
"""The longest pause between receipts that the window bridges. Busy nodes confirm in bursts."""
MAX_GROWTH = 4
IDLE_NS, IDLE_ROUNDS = SECOND_NS, 50
"""A window that has not been needed for this long, plus this many round trips, is measured afresh."""
PROBE_INTERVAL_ROUNDS, PROBE_ROUNDS = 24, 3
"""The round trips between measurements of the minimum delay, and the most that one may take."""


class Sample(NamedTuple):
    """The state of a link when it sent a mark."""

    sent_ns: int
    flight_bytes: int
    """The unconfirmed bytes, all of which are delivered between `since_ns` and the receipt."""
    since_ns: int
    is_full: bool
    """Whether the window held data back."""


class Window:
    """Adapts the window of one link to its receipts."""

    def __init__(self) -> None:
        self.size_bytes = INITIAL_WINDOW_BYTES
        self._min_delay_ns = self._min_round_trip_ns = NEVER
        self.distance_ns = NEVER
        """The round trip without the delays of busy nodes: the shortest, which rises by 3 % per receipt."""
        self._needed_ns = self._receipt_ns = 0
        self._pause_ns = self._pause_end_ns = 0
        """The longest pause between the receipts of the last round trip, and when it ended."""
        self._rounds = self._round_start_ns = 0
        """The round trips with a full window since the minimum delay was last measured."""

    @property
    def bulk_bytes(self) -> int:
        """The limit up to which queued data is sent."""
        return self.size_bytes // 4 if self._rounds >= PROBE_INTERVAL_ROUNDS else self.size_bytes

    @property
    def round_trip_ns(self) -> int:
        """The shortest recent round trip, or 0 if none was measured."""
        return 0 if self._min_round_trip_ns == NEVER else self._min_round_trip_ns

    @property
    def idle_from_ns(self) -> int:
        """The time from which the measurements are old."""
        return self._needed_ns + IDLE_NS + IDLE_ROUNDS * min(self.round_trip_ns, DISTANT_NS)

    def restart_if_idle(self, now_ns: int) -> None:
        """Forget the measurements if they are old. Call it only while no mark is unconfirmed."""
        if now_ns >= self.idle_from_ns:
            self.size_bytes, self._needed_ns, self._rounds = INITIAL_WINDOW_BYTES, now_ns, 0
            self._min_delay_ns = self._min_round_trip_ns = NEVER

    def on_receipt(self, now_ns: int, sample: Sample, arrived_ns: int) -> None:
        """Resize the window after a mark has arrived at `arrived_ns` of the peer's clock."""
        round_trip_ns, delay_ns = max(1, now_ns - sample.sent_ns), arrived_ns - sample.sent_ns
        self._count_round(now_ns, sample)
        self._min_delay_ns = min(self._min_delay_ns, delay_ns)
        self._min_round_trip_ns = min(self._min_round_trip_ns, round_trip_ns)
        self.distance_ns = min(self.distance_ns * 33 // 32, round_trip_ns)
        unqueued_ns = max(0, round_trip_ns - (delay_ns - self._min_delay_ns))
        wanted_ns = unqueued_ns + TARGET_DELAY_NS + 2 * self._longest_pause_ns(now_ns, sample)
        flight = sample.flight_bytes
        at_least = min(flight * wanted_ns // max(1, now_ns - sample.since_ns), MAX_GROWTH * flight)
        size = max(self.size_bytes, at_least)
        if sample.is_full:
            size = min(size, flight * wanted_ns // round_trip_ns)
        if sample.is_full or 2 * at_least >= size:
            self._needed_ns = now_ns
        ceiling = LOCAL_WINDOW_BYTES + MAX_WINDOW_BYTES * self._min_round_trip_ns // DISTANT_NS
        self.size_bytes = max(MIN_WINDOW_BYTES, min(size, ceiling, MAX_WINDOW_BYTES))

    def _count_round(self, now_ns: int, sample: Sample) -> None:
        """Begin or end a measurement of the minimum delay, which a new route or drifting clocks change."""
        if sample.sent_ns < self._round_start_ns:
            return
        is_probing = self._rounds >= PROBE_INTERVAL_ROUNDS
        if is_probing and 2 * sample.flight_bytes <= self.size_bytes:
            self._min_delay_ns = self._min_round_trip_ns = NEVER
            self._rounds = 0
        elif is_probing or sample.is_full:
            self._rounds = (self._rounds + 1) % (PROBE_INTERVAL_ROUNDS + PROBE_ROUNDS)
            self._round_start_ns = now_ns

    def _longest_pause_ns(self, now_ns: int, sample: Sample) -> int:
        pause_ns, self._receipt_ns = now_ns - max(self._receipt_ns, sample.sent_ns), now_ns
        if pause_ns >= self._pause_ns or self._pause_end_ns <= sample.sent_ns:
            self._pause_ns, self._pause_end_ns = pause_ns, now_ns
        return min(self._pause_ns, MAX_PAUSE_NS)
