"""Layout of space-time diagrams: time window, message thinning, time axis and label placement."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise

import msgspec

from comity.simulator.diagrams.recording import Frame, Recording
from comity.simulator.simulation import FINAL_READER_ID
from comity.units import MILLISECOND_NS

MAX_LABELLED_OPERATIONS = 24
"""Client operations are labelled only up to this many, except for violating ones and on the
interactive page.
"""
INSTANT_NS = 30_000
"""On a non-linear axis, gaps far shorter than this get almost no width."""
LONG_GAP_NS = 10 * MILLISECOND_NS
"""On a non-linear axis, gaps of this length or more are all drawn equally wide."""


class Window(msgspec.Struct, frozen=True):
    """The time range that a diagram shows, in milliseconds since the workload started."""

    start_ms: float
    end_ms: float

    def __post_init__(self) -> None:
        if not 0 <= self.start_ms < self.end_ms - 0.001 < 1e9:
            raise ValueError(f"the window from {self.start_ms} ms to {self.end_ms} ms is empty")


def window_of(recording: Recording, length_ms: int = 1_000) -> Window:
    """Choose the most interesting time range of a run.

    For a failure, that is all of a small case, or else the offending operations or the time before the
    detection. Otherwise it is all of a short schedule, or the time around the first leader change.
    """
    case, violation = recording.case, recording.result.violation

    def between(start_ns: float, end_ns: float) -> Window:
        """Return the window between two virtual times, with a margin of 1 ms on each side."""
        start_ms = max(0.0, (start_ns - recording.began_ns) / MILLISECOND_NS - 1)
        return Window(start_ms, max(start_ms, (end_ns - recording.began_ns) / MILLISECOND_NS) + 1)

    asked = [each for each in recording.operations if each.client != FINAL_READER_ID]
    starts = [each.start_ns for each in asked]
    starts += [recording.began_ns + round(fault.at_ms * MILLISECOND_NS) for fault in case.faults]
    small, length_ns = 0 < len(starts) <= MAX_LABELLED_OPERATIONS, length_ms * MILLISECOND_NS
    if violation is not None:
        guilt, found_ns = violation.guilt, (violation.time_ms + 1) * MILLISECOND_NS
        start_ns, end_ns = (guilt.from_ns, guilt.to_ns) if guilt else (found_ns - length_ns, found_ns)
        return between(min(starts) if small else start_ns, end_ns)
    if small and asked:
        return between(min(starts), max(*starts, *(each.end_ns for each in asked)))
    later = [
        each.start_ns for each in recording.leader_spans if each.start_ns > recording.began_ns + length_ns / 5
    ]
    start_ns = max(recording.began_ns, later[0] - length_ns * 7 // 10 if later else 0)
    return between(start_ns, start_ns + length_ns)


def thin_frames(frames: Sequence[Frame], limit: int, kinds: Sequence[str]) -> list[Frame]:
    """Reduce `frames` to at most `limit`, dropping evenly spaced frames of the last of `kinds` first."""
    kept = list(frames)
    for kind in reversed(kinds):
        excess = len(kept) - limit
        if excess <= 0:
            break
        count = sum(frame.kind == kind for frame in kept)
        keep = max(0, count - excess)
        seen = 0
        thinned = []
        for frame in kept:
            if frame.kind == kind:
                seen += 1
                if seen * keep // count == (seen - 1) * keep // count:
                    continue
            thinned.append(frame)
        kept = thinned
    return kept


def without_repeats(frames: Iterable[Frame], moments: Sequence[int]) -> list[Frame]:
    """Drop each frame that repeats an earlier one on the same link, unless one of the sorted times `moments`
    lies between the two.

    A repeated frame is kept if it promptly answers a frame that is not itself a repeat.
    """
    kept, seen = [], set()
    unanswered: dict[tuple[int, int], int] = {}
    for frame in frames:
        link = frame.source, frame.target
        answers = 0 <= unanswered.get(link, -1) <= frame.sent_ns < unanswered.pop(link) + LONG_GAP_NS
        alike = bisect_right(moments, frame.sent_ns), link, frame.words, frame.arrival_ns < 0
        if answers or alike not in seen:
            kept.append(frame)
        if alike not in seen:
            seen.add(alike)
            unanswered[frame.target, frame.source] = frame.arrival_ns
    return kept


class Axis:
    """Maps times to x coordinates, leaving space between consecutive event times (`moments`).

    A gap's width grows logarithmically with its duration. With only two event times, the scale is linear.
    """

    def __init__(self, moments: Iterable[int], left: float, right: float) -> None:
        self.event_times_ns = sorted(set(moments))
        room = [
            math.log1p(min(end - start, LONG_GAP_NS) / INSTANT_NS)
            for start, end in pairwise(self.event_times_ns)
        ]
        scale = (right - left) / sum(room)
        self._x_positions = [left + scale * each for each in accumulate(room, initial=0.0)]

    def x(self, time_ns: int) -> float:
        """Return the x coordinate of a time, extrapolating beyond the ends."""
        at = min(max(bisect_right(self.event_times_ns, time_ns) - 1, 0), len(self.event_times_ns) - 2)
        (start, end), (left, right) = self.event_times_ns[at : at + 2], self._x_positions[at : at + 2]
        return left + (right - left) * (time_ns - start) / (end - start)


def width_of(words: str) -> float:
    """Estimate a label's width in pixels, generously, because the viewer chooses the font."""
    narrow = sum(each in "fijlrtI .,:'()" for each in words)
    wide = sum(each in "mwMW" or not each.isascii() for each in words)
    return 7.7 * len(words) + 1.1 * sum(map(str.isupper, words)) + 3.9 * wide - 3.1 * narrow


class LabelPlacer:
    """Places labels in a diagram so that they do not overlap."""

    LINE_HEIGHT = 14

    def __init__(self, left: float, right: float) -> None:
        self._left, self._right = left, right
        self._placed_labels: list[tuple[float, float, float]] = []
        """The (centre x, y, half width) of each label."""

    def place(self, width: float, places: Iterable[tuple[float, float]]) -> tuple[float, float] | None:
        """Reserve and return the first free centre among `places`, clamped to the margins, or None."""
        half = width / 2 + 1
        for wanted, y in places:
            x = min(max(wanted, self._left + half), self._right - half)
            if all(
                abs(y - top) >= self.LINE_HEIGHT or abs(x - middle) >= half + reach
                for middle, top, reach in self._placed_labels
            ):
                self._placed_labels.append((x, y, half))
                return x, y
        return None
