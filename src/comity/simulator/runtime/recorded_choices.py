"""Recording and replay of a run's random timing: how long each action took, and which frames were lost.

Values from a random generator shift to other events as soon as one frame fewer is sent. A `Delay` is tied to
virtual time instead, so the events that remain in a shrunk case keep their order.
"""

from collections.abc import Mapping, Sequence

from comity.node.runtime.turn import Envelope
from comity.replica import Codec
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.message_names import decode_messages, names_of
from comity.simulator.settings import Case, Delay, DelayKind
from comity.units import MILLISECOND_NS

EARLY_START_TOLERANCE_NS = 20 * MILLISECOND_NS
"""A recorded delay also covers actions that start up to this much earlier, as they do once shrinking has
removed preceding delays.
"""
RECORD_INTO_RECOVERY_MS = 3_000
"""How far into the recovery phase delays are recorded."""

Channel = tuple[str, int, int]
"""Identifies a stream of actions that can be delayed, such as the frames on one link: (kind, node, peer)."""


def _channel(kind: DelayKind, node: int, peer: int) -> Channel:
    return "delay" if kind in ("loss", "reorder") else kind, node, peer


def _name(delay: Delay) -> str:
    return f"{delay.kind} of {delay.message}" if delay.message else delay.kind


class Timing:
    """Applies a case's explicit delays and, if `recording`, records the run's timing as delays."""

    def __init__(self, world: EventLoop, case: Case, codecs: Mapping[int, Codec], recording: bool) -> None:
        self.world, self.codecs, self.recording = world, codecs, recording
        self.steady = case.settings.steady
        """Whether random timing is off; see `Settings.steady`."""
        self.began_ns = world.now_ns
        self.recorded_delays: list[Delay] = []
        """The delays that reproduce this run's timing in a case with `Settings.steady`."""
        self.matched_delays: dict[Delay, list[str]] = {}
        """The case's delays that took effect, each with the names of the messages affected. Kept only if
        `recording`.
        """
        self.match_counts = dict.fromkeys(map(_name, case.delays), 0)
        """Number of frames or other actions affected, by delay kind and message name."""
        self._record_until_ms = case.duration_ms + RECORD_INTO_RECOVERY_MS
        self._upcoming_delays: dict[Channel, list[Delay]] = {}
        self._active_delays: dict[Channel, list[Delay]] = {}
        self._last_lookup: dict[Channel, tuple[float, int]] = {}
        """The time in ms of each channel's last match in `find_delay`, and its number of repeats then."""
        self._last_recorded_span: dict[Channel, tuple[int, int]] = {}
        """The (from, to) virtual times of the start window last recorded on each channel."""
        for delay in sorted(case.delays, key=lambda delay: delay.from_ms)[::-1]:
            for peer in delay.peers or (0,):
                self._upcoming_delays.setdefault(_channel(delay.kind, delay.node, peer), []).append(delay)

    def until_ns(self, delay: Delay) -> int:
        """Return the virtual time at which `delay` ends."""
        return self.began_ns + round(delay.until_ms * MILLISECOND_NS)

    def find_delay(
        self, kind: DelayKind, node: int, peer: int, envelopes: Sequence[Envelope] = ()
    ) -> Delay | None:
        """Return the case's `Delay` that applies to an action that starts now, if any.

        If several apply, simultaneous actions get successive ones.
        """
        line, now_ms = _channel(kind, node, peer), self._ms(self.world.now_ns)
        coming = self._upcoming_delays.get(line)
        if coming is None:
            return None
        found = self._active_delays.get(line, [])
        while coming and coming[-1].from_ms <= now_ms:
            found.append(coming.pop())
        found = self._active_delays[line] = [delay for delay in found if now_ms <= delay.to_ms]
        names: list[str] = []
        if any(self.recording or delay.message for delay in found):
            names = [
                name for message in decode_messages(self.codecs, envelopes) for name in names_of(message)
            ]
            found = [delay for delay in found if not delay.message or delay.message in names]
        if not found:
            return None
        asked_ms, count = self._last_lookup.get(line, (-1.0, 0))
        count = count + 1 if asked_ms == now_ms else 0
        self._last_lookup[line] = now_ms, count
        delay = found[min(count, len(found) - 1)]
        self.match_counts[_name(delay)] += 1
        if self.recording:
            self.matched_delays.setdefault(delay, []).extend(names)
        return delay

    def duration_ns(self, kind: DelayKind, node: int, peer: int, least_ns: int, drawn_ns: int) -> int:
        """Return how long an action that starts now takes, such as an fsync or a turn, and record that.

        It lasts until the end of the `Delay` that applies. Without one it takes the random `drawn_ns`, or
        `least_ns` if random timing is off.
        """
        now_ns, delay = self.world.now_ns, self.find_delay(kind, node, peer)
        takes_ns = least_ns if self.steady else drawn_ns
        if delay is not None and self.until_ns(delay) > now_ns:
            takes_ns = self.until_ns(delay) - now_ns
        self.record(kind, node, peer, now_ns + takes_ns)
        return takes_ns

    def record(self, kind: DelayKind, node: int, peer: int, until_ns: int) -> None:
        """Record that an action starting now ends at `until_ns`, if random timing is being recorded."""
        now_ns, line = self.world.now_ns, _channel(kind, node, peer)
        if not self.recording or self.steady or self._ms(now_ns) > self._record_until_ms:
            return
        from_ns, to_ns = self._last_recorded_span.get(line, (0, self.began_ns - 1))
        if kind == "turn":
            # Every input until then is handled by the same turn.
            from_ns, to_ns = now_ns, max(now_ns, until_ns - 1)
        elif kind == "duplicate":
            from_ns, to_ns = self._last_recorded_span["delay", node, peer]
        elif to_ns != now_ns:
            from_ns, to_ns = self._last_recorded_span[line] = (
                max(to_ns + 1, now_ns - EARLY_START_TOLERANCE_NS),
                now_ns,
            )
        self.recorded_delays.append(
            Delay(
                kind=kind,
                node=node,
                peers=(peer,) if peer else (),
                from_ms=self._ms(from_ns),
                to_ms=self._ms(to_ns),
                until_ms=0 if kind == "loss" else self._ms(until_ns),
            )
        )

    def _ms(self, time_ns: int) -> float:
        """Convert virtual time to milliseconds since the workload started."""
        return (time_ns - self.began_ns) / MILLISECOND_NS
