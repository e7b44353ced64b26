"""The steps of traced requests at one node: those that are not over, and the last that are."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from hashlib import shake_128
from itertools import chain, islice
from typing import Protocol

import msgspec

from comity.node.runtime.messages import Span

KEPT = 4096
"""Steps that a node remembers; and as many may wait to be brought elsewhere."""
MOST_OPEN, LONGEST_NS = 1000, 600_000_000_000
"""So many steps can be under way, and for so long: what is older has been lost, as with a group that is
gone."""
MOST_LINKS = 32
AT_ONCE = 128
LOST = "span did not finish"
_WRITTEN = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
)
_TRACE = re.compile("[0-9a-f]{32}")


class SpanContext(msgspec.Struct, frozen=True, gc=False):
    """A step as others name it. trace, span: hexadecimal."""

    trace: str
    span: str

    def write(self) -> str:
        """As a `traceparent`, see https://www.w3.org/TR/trace-context/."""
        return f"00-{self.trace}-{self.span}-01"


def read_mark(text: str) -> tuple[SpanContext, bool] | None:
    """(what a `traceparent` names, whether that is traced); None where it is none."""
    found = _WRITTEN.fullmatch(text)
    if found is None:
        return None
    trace, span, flags, rest = found.groups()
    return (SpanContext(trace, span), flags[1] in "13579bdf") if rest is None or text[:2] != "00" else None


def is_trace(name: str) -> bool:
    """Whether a trace may have that name."""
    return _TRACE.fullmatch(name) is not None


class ActiveSpan(msgspec.Struct, eq=False, gc=False):
    """A step that is not over, or only just. until: of a client's request, how many answers it has had by
    then."""

    mark: SpanContext
    parent: str
    name: str
    began_ns: int
    fields: dict[str, str | int]
    ended_ns: int = 0
    ended_ms: int = 0
    links: Sequence[SpanContext] = ()
    failed: str = ""
    until: int = 0


class Clocks(Protocol):
    """What time it is."""

    now_ns: int
    wall_ms: int


def _names(seed: bytes) -> Iterator[list[str]]:
    """Eight random bytes each, hexadecimal; many are drawn at once."""
    draws = shake_128(seed)
    while True:
        draws.update(b".")
        yield draws.digest(8 * 256).hex(" ", 8).split()


class Tracer:
    """Those of one node."""

    def __init__(self, node: int, clocks: Clocks, seed: bytes) -> None:
        self.node = node
        self.open: dict[str, ActiveSpan] = {}
        """Where there are none, nobody has to look whether what he does is traced."""
        self._ended: list[ActiveSpan] = []
        self._kept: deque[Span] = deque(maxlen=KEPT)
        self._unsent: deque[Span] | None = None
        self.dropped = 0
        """Steps that no collector has got, for there were too many."""
        self.unwritten: list[tuple[SpanContext, str, int]] = []
        """Steps that are over with the next write of the log,"""
        self.writing: list[tuple[SpanContext, str, int]] = []
        """and with the one under way."""
        self._count = 0
        self._requests: deque[tuple[int, Span]] = deque(maxlen=KEPT)
        """Those of clients, and which of all each was: a follower would look through all and find none."""
        self._clocks = clocks
        self._name = chain.from_iterable(_names(seed)).__next__
        self._ahead_ns = 0
        """How far Unix time is ahead of the node's clock."""

    def begin(
        self, name: str, parent: SpanContext | None = None, began_ns: int | None = None, **fields: str | int
    ) -> ActiveSpan:
        """Something begins, or has begun. parent: of what it is a part."""
        now_ns, draw = self._clocks.now_ns, self._name
        trace, above = (draw() + draw(), "") if parent is None else (parent.trace, parent.span)
        own = draw()
        found = ActiveSpan(
            SpanContext(trace, own), above, name, now_ns if began_ns is None else began_ns, fields
        )
        for oldest in self.open.values():
            if now_ns - oldest.began_ns > LONGEST_NS or len(self.open) >= MOST_OPEN:
                self.end(oldest, LOST)
            break
        self.open[own] = found
        return found

    def join(
        self, name: str, requests: Sequence[SpanContext], began_ns: int | None = None, **fields: str | int
    ) -> ActiveSpan:
        """Something begins that is done for several requests at once: it is a part of the first, and has
        links to the others."""
        found = self.begin(name, requests[0], began_ns, **fields)
        if len(requests) > 1:
            found.links = list(requests[1 : MOST_LINKS + 1])
        return found

    def end(self, step: ActiveSpan, failed: str = "") -> None:
        """It is over."""
        mark = step.mark
        if self.open.pop(mark.span, None) is None:
            return
        step.ended_ns, step.ended_ms = self._clocks.now_ns, self._clocks.wall_ms
        step.failed = failed or step.failed
        self._ended.append(step)
        if len(self._ended) >= AT_ONCE:
            self._keep()

    def note(self, name: str, parent: SpanContext, began_ns: int, **fields: str | int) -> None:
        """Something is over that began then."""
        clocks, mark = self._clocks, SpanContext(parent.trace, self._name())
        self._ended.append(
            ActiveSpan(mark, parent.span, name, began_ns, fields, clocks.now_ns, clocks.wall_ms)
        )
        if len(self._ended) >= AT_ONCE:
            self._keep()

    def _keep(self) -> None:
        """Make spans of steps that are over, many at a time: code that runs seldom runs slowly."""
        ended, self._ended = self._ended, []
        for step in ended:
            ahead_ns = step.ended_ms * 1_000_000 - step.ended_ns
            if not 0 <= self._ahead_ns - ahead_ns < 2_000_000:
                # Unix time is told in whole milliseconds: what is most ahead is nearest to the truth.
                self._ahead_ns = ahead_ns
            span = Span(
                step.mark.trace,
                step.mark.span,
                step.parent,
                self.node,
                step.name,
                (step.began_ns + self._ahead_ns) // 1000,
                max(0, step.ended_ns - step.began_ns) // 1000,
                step.fields,
                [link.write() for link in step.links] if step.links else [],
                step.failed,
            )
            self._kept.append(span)
            self._count += 1
            if "client" in step.fields:
                self._requests.append((self._count, span))
            if self._unsent is not None:
                self.dropped += len(self._unsent) == KEPT
                self._unsent.append(span)

    @property
    def kept(self) -> deque[Span]:
        """The last that are over."""
        self._keep()
        return self._kept

    @property
    def unsent(self) -> deque[Span] | None:
        """What a shell is to bring to a collector; None where there is none."""
        self._keep()
        return self._unsent

    def of(self, trace: str) -> list[Span]:
        """All that is remembered of one."""
        return [span for span in self.kept if span.trace == trace]

    def export(self, *, wanted: bool) -> None:
        """A shell will bring them to a collector, or there is none."""
        if wanted != (self.unsent is not None):
            self._unsent = deque(maxlen=KEPT) if wanted else None

    def take(self) -> list[Span]:
        """What is to be brought there now."""
        spans = list(self.unsent or ())
        if self.unsent:
            self.unsent.clear()
        return spans

    def newest(self, most: int) -> Iterable[Span]:
        """The last requests of clients, the newest first."""
        self._keep()
        oldest = self._count - len(self._kept)
        return [span for number, span in islice(reversed(self._requests), most) if number > oldest]

    # -- the disk

    def write(self, parent: SpanContext, keyspace: str) -> None:
        """The next write of the log has something in it that is traced."""
        if len(self.unwritten) < MOST_OPEN:
            self.unwritten.append((parent, keyspace, self._clocks.now_ns))

    def write_begins(self, due: bool) -> None:
        """due: whether there was anything to be written."""
        if due:
            self.writing += self.unwritten
        self.unwritten = []

    def written(self) -> None:
        """The write under way is durable."""
        done, self.writing = self.writing, []
        for parent, keyspace, began_ns in done:
            self.note("WAL write", parent, began_ns, keyspace=keyspace)
