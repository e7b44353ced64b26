"""The luck of a run, written down and played again: how long each thing took, and which frames were lost.

Luck that is drawn from a stream goes to others as soon as one frame less is sent. A `Delay` is tied to the
time instead, and says when its wait ends. So what is left of a case keeps its order when the rest is removed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from comity.node import Envelope
from comity.replica import Codec
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.message_names import names_of, opened
from comity.simulator.settings import Case, Delay, DelayKind

MILLISECOND_NS = 1_000_000
EARLY_NS = 20 * MILLISECOND_NS
"""A noted delay also holds for what begins so much earlier, as it does once the delays before it are gone."""
NOTED_AFTER_MS = 3_000
"""How far into the recovery delays are noted."""

Line = tuple[str, int, int]
"""What waits, at which node, and for which peer."""


def _line(kind: DelayKind, node: int, peer: int) -> Line:
    return "delay" if kind in ("loss", "reorder") else kind, node, peer


def _name(delay: Delay) -> str:
    return f"{delay.kind} of {delay.message}" if delay.message else delay.kind


class Timing:
    """The delays of a case, from the moment at which its times begin. notes: whether to write luck down."""

    def __init__(self, world: EventLoop, case: Case, codecs: Mapping[int, Codec], notes: bool) -> None:
        self.world, self.codecs, self.notes = world, codecs, notes
        self.steady = case.settings.steady
        self.began_ns = world.now_ns
        self.noted: list[Delay] = []
        """With these a steady world does what this one did."""
        self.struck: dict[Delay, list[str]] = {}
        """The delays of the case that met anything, with the names of the messages they met."""
        self.met = dict.fromkeys(map(_name, case.delays), 0)
        """How many frames, or other waits, the delays have met, by their kind and message."""
        self._last_ms = case.duration_ms + NOTED_AFTER_MS
        self._coming: dict[Line, list[Delay]] = {}
        self._open: dict[Line, list[Delay]] = {}
        self._asked: dict[Line, tuple[float, int]] = {}
        self._spans: dict[Line, tuple[int, int]] = {}
        for delay in sorted(case.delays, key=lambda delay: delay.from_ms)[::-1]:
            for peer in delay.peers or (0,):
                self._coming.setdefault(_line(delay.kind, delay.node, peer), []).append(delay)

    def until_ns(self, delay: Delay) -> int:
        """When it ends, in the time of the world."""
        return self.began_ns + round(delay.until_ms * MILLISECOND_NS)

    def find(self, kind: DelayKind, node: int, peer: int, envelopes: Sequence[Envelope] = ()) -> Delay | None:
        """The delay of what begins now. Of several things at one instant each gets the next one."""
        line, now_ms = _line(kind, node, peer), self._ms(self.world.now_ns)
        coming = self._coming.get(line)
        if coming is None:
            return None
        found = self._open.get(line, [])
        while coming and coming[-1].from_ms <= now_ms:
            found.append(coming.pop())
        found = self._open[line] = [delay for delay in found if now_ms <= delay.to_ms]
        names: list[str] = []
        if any(self.notes or delay.message for delay in found):
            names = [name for message in opened(self.codecs, envelopes) for name in names_of(message)]
            found = [delay for delay in found if not delay.message or delay.message in names]
        if not found:
            return None
        asked_ms, count = self._asked.get(line, (-1.0, 0))
        count = count + 1 if asked_ms == now_ms else 0
        self._asked[line] = now_ms, count
        delay = found[min(count, len(found) - 1)]
        self.met[_name(delay)] += 1
        if self.notes:
            self.struck.setdefault(delay, []).extend(names)
        return delay

    def takes(self, kind: DelayKind, node: int, peer: int, least_ns: int, drawn_ns: int) -> int:
        """How long something takes that begins now, and is no frame."""
        now_ns, delay = self.world.now_ns, self.find(kind, node, peer)
        takes_ns = least_ns if self.steady else drawn_ns
        if delay is not None and self.until_ns(delay) > now_ns:
            takes_ns = self.until_ns(delay) - now_ns
        self.note(kind, node, peer, now_ns + takes_ns)
        return takes_ns

    def note(self, kind: DelayKind, node: int, peer: int, until_ns: int) -> None:
        """What begins now ends then."""
        now_ns, line = self.world.now_ns, _line(kind, node, peer)
        if not self.notes or self.steady or self._ms(now_ns) > self._last_ms:
            return
        from_ns, to_ns = self._spans.get(line, (0, self.began_ns - 1))
        if kind == "turn":
            from_ns, to_ns = now_ns, max(now_ns, until_ns - 1)  # Whatever comes until then is in that turn.
        elif kind == "duplicate":
            from_ns, to_ns = self._spans["delay", node, peer]
        elif to_ns != now_ns:
            from_ns, to_ns = self._spans[line] = max(to_ns + 1, now_ns - EARLY_NS), now_ns
        self.noted.append(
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
        return (time_ns - self.began_ns) / MILLISECOND_NS
