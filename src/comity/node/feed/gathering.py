"""Asks the groups of a feed, and stops waiting for those that are overdue.

A group without a quorum takes a whole request timeout to fail, and must not hold back the others. But a group
that is merely slow must be awaited, or a busy one would crowd its events out of every reply. So the patience
with a group follows its recent response times. It runs from the first request since the group's last success,
from any reader, so an outage delays readers only at its start.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from comity.node.runtime.context import NodeContext
from comity.node.runtime.ranked_set import RankedSet
from comity.replica import NEVER
from comity.store.feed.records import Page
from comity.units import MILLISECOND_NS

MIN_PATIENCE_NS = 100 * MILLISECOND_NS

Result = Page | bytes
"""A group's page, or an error reply."""
Ask = Callable[[Callable[[Result], None]], None]
"""Sends a request to a group, and passes the result to its argument."""


@dataclass(eq=False, slots=True)
class _Round:
    """One request to each of some groups."""

    awaited: dict[int, Ask]
    is_complete: bool
    """Whether it needs the result of every group."""
    done: Callable[[dict[int, Result]], None]
    on_late_error: Callable[[int, bytes], None]
    results: dict[int, Result] = field(default_factory=dict)
    is_over: bool = False


@dataclass(slots=True)
class _Pace:
    """How one group has been answering."""

    unanswered_since_ns: int = NEVER
    response_times_ns: tuple[int, int] = (0, 0)
    """Those of the last two successes. One long time alone may be due to an election."""
    in_flight: int = 0
    queued: list[_Round] = field(default_factory=list)
    """The rounds that wait for a request in flight, so that requests to an overdue group do not pile up."""

    @property
    def due_ns(self) -> int:
        return self.unanswered_since_ns + max(MIN_PATIENCE_NS, 2 * min(self.response_times_ns))


class Gathering:
    """The requests of all readers at this node."""

    def __init__(self, context: NodeContext, wake_at: Callable[[int], None]) -> None:
        """`wake_at` asks for a call of `on_timer` by a time."""
        self._context, self._wake_at = context, wake_at
        self._paces: defaultdict[int, _Pace] = defaultdict(_Pace)
        self._due_times: RankedSet[_Round] = RankedSet()

    def is_overdue(self, number: int) -> bool:
        """Return whether a group has been asked for too long without success."""
        return self._context.now_ns >= self._paces[number].due_ns

    def gather(
        self,
        requests: Mapping[int, Ask],
        is_complete: bool,
        done: Callable[[dict[int, Result]], None],
        on_late_error: Callable[[int, bytes], None],
    ) -> None:
        """Send requests by group ID, and pass their results to `done`. Unless `is_complete`, leave out those
        of overdue groups, and report only their errors when they arrive.
        """
        round_ = _Round(dict(requests), True, done, on_late_error)  # It must not end before all are sent.
        for number in requests:
            if not is_complete and self._paces[number].in_flight and self.is_overdue(number):
                self._paces[number].queued.append(round_)
            else:
                self._send(round_, number)
        round_.is_complete = is_complete
        self._review(round_)

    def _send(self, round_: _Round, number: int) -> None:
        pace, now_ns = self._paces[number], self._context.now_ns
        pace.in_flight += 1
        pace.unanswered_since_ns = min(pace.unanswered_since_ns, now_ns)
        round_.awaited[number](partial(self._on_result, round_, number, now_ns))

    def _on_result(self, round_: _Round, number: int, sent_ns: int, result: Result) -> None:
        pace, now_ns = self._paces[number], self._context.now_ns
        pace.in_flight -= 1
        queued, pace.queued = pace.queued, []
        if isinstance(result, Page):
            pace.unanswered_since_ns = now_ns if pace.in_flight else NEVER
            pace.response_times_ns = pace.response_times_ns[1], now_ns - sent_ns
        self._record(round_, number, result)
        for other in queued:
            if not isinstance(result, Page):
                self._record(other, number, result)
            elif not other.is_over:
                self._send(other, number)  # That page may predate its command.
                self._review(other)

    def _record(self, round_: _Round, number: int, result: Result) -> None:
        if not round_.is_over:
            del round_.awaited[number]
            round_.results[number] = result
            self._review(round_)
        elif not isinstance(result, Page):
            round_.on_late_error(number, result)

    def _review(self, round_: _Round) -> None:
        """End a round that has nothing more to wait for, or else schedule its next review."""
        if round_.is_over or (round_.is_complete and round_.awaited):
            return
        due_ns = max((self._paces[number].due_ns for number in round_.awaited), default=0)
        if due_ns <= self._context.now_ns:
            round_.is_over = True
            self._due_times.discard(round_)
            round_.done(round_.results)
        else:
            self._due_times.put(round_, due_ns)
            self._wake_at(due_ns)

    def on_timer(self) -> None:
        """End the rounds in which only overdue groups are left."""
        for round_ in self._due_times.up_to(self._context.now_ns):
            self._review(round_)
        self._wake_at(self._due_times.lowest_rank)
