"""Makes events of the fields that a parser found, by the same rules for every syntax."""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from comity.checkers.errors import HistoryError
from comity.checkers.history import NEMESIS, Event, EventType, Process

GUESSES = {
    "missing_f": "an event without f is a transaction",
    "missing_process": "each operation without a process is its own session, and the newest completes first",
    "missing_invoke": "an operation without an invocation began just before it completed",
    "keys_in_values": "each value is a [key value] pair, because no event has a key",
}
"""What may be guessed about a file's events, by name."""

_MICRO_OPERATIONS = frozenset({"r", "w", "append", "read", "write"})
_FAILED_COMPARISON = re.compile(r"precondition[-_ ]?failed|^22$", re.IGNORECASE)
"""Maelstrom's error for a cas that found another value, by name or by code."""


class Fields(msgspec.Struct, gc=False):
    """An event as it was written, with frozen values. A missing field is None."""

    type: EventType
    process: Process | None = None
    f: str | None = None
    key: Any = None
    value: Any = None
    time: int | None = None
    error: Any = None


Records = Iterable[tuple[int, Fields]]
"""The fields of a file's events, each with its 1-based line number."""


def plain_names(fields: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the fields without the colons and namespaces of their names."""
    return {str(name).removeprefix(":").rpartition("/")[2]: value for name, value in fields.items()}


class Interpreter:
    """Interprets one file, and remembers what it had to guess.

    `failed_cas` and `cas_error` override the format's conventions. `order` says whether the "lines" or the
    "times" order the events.
    """

    def __init__(
        self, failed_cas: str | None = None, cas_error: str | None = None, order: str | None = None
    ) -> None:
        if order not in (None, "lines", "times"):
            raise HistoryError(f"--order must be lines or times, not {order!r}")
        self.order = order
        self.has_contradicting_times = False
        """Whether the times have put an invocation and a completion in another order than the lines."""
        self.guesses: set[str] = set()
        """The keys of `GUESSES` that have applied so far."""
        self.applied_cas_error: str | None = None
        """The `cas_error` convention, once it has applied to an operation."""
        self._failed_cas = failed_cas
        self._cas_error = cas_error
        self._unnamed_count = 0
        self._pending_unnamed: list[str] = []
        """The names invented for invocations without a process that have not completed."""

    def events(
        self, records: Records, default_failed_cas: str, default_cas_error: str, allows_ambiguity: bool
    ) -> Iterator[tuple[int, Event]]:
        """Yield (line number, event). The other arguments are those of the `Format`."""
        records = self._fill_in(records, allows_ambiguity)
        failures_observe = (self._failed_cas or default_failed_cas) == "compare-failed"
        if failures_observe and (self._cas_error or default_cas_error) == "omit":
            records = self._without_rejected_cas(records)
        if self.order != "lines":
            records = self._compare_times(records)
        for line, each in records:
            if failures_observe and _is_cas_with_other_error(each):
                self.applied_cas_error = "keep"
            assert each.process is not None
            assert each.f is not None
            yield line, Event(each.process, each.type, each.f, each.key, each.value, each.time)

    def _compare_times(self, records: Records) -> Records:
        invoked = completed = float("-inf")
        for record in records:
            each = record[1]
            if (
                (time := each.time) is not None
                and each.type is not EventType.INFO
                and each.process != NEMESIS
            ):
                if each.type is EventType.INVOKE:
                    self.has_contradicting_times |= time < completed
                    invoked = max(invoked, time)
                else:
                    self.has_contradicting_times |= time < invoked
                    completed = max(completed, time)
            yield record

    def _fill_in(self, records: Records, allows_ambiguity: bool) -> Records:
        """Supply each missing `f`, process and invocation."""
        has_named, unnamed_line = False, 0
        for line, fields in records:
            if fields.f is None:
                if not _is_transaction(fields.value):
                    raise HistoryError("the event has no :f", "", line)
                fields.f = "txn"
                self.guesses.add("missing_f")
            if fields.process is None:
                unnamed_line = line
                if fields.type is not EventType.INVOKE and not self._pending_unnamed:
                    self.guesses.add("missing_invoke")
                    process = self._invent_process(EventType.INVOKE)
                    yield line, msgspec.structs.replace(fields, type=EventType.INVOKE, process=process)
                fields.process = self._invent_process(fields.type)
            else:
                has_named = True
            if unnamed_line and not allows_ambiguity and (has_named or len(self._pending_unnamed) > 1):
                reason = "other events have one" if has_named else "operations overlap"
                raise HistoryError(f"the event has no :process, although {reason}", "", unnamed_line)
            yield line, fields

    def _invent_process(self, kind: EventType) -> str:
        """Return a new process for an invocation, and the newest pending one for a completion."""
        if kind is not EventType.INVOKE:
            return self._pending_unnamed.pop()
        self.guesses.add("missing_process")
        self._unnamed_count += 1
        self._pending_unnamed.append(f"unnamed {self._unnamed_count}")
        return self._pending_unnamed[-1]

    def _without_rejected_cas(self, records: Records) -> Records:
        """Leave out each cas that failed for a reason such as a refused connection.

        Such a cas had no effect and observed nothing. Events wait in `held` until its outcome is known.
        """
        held: deque[tuple[int, int, Fields]] = deque()
        pending_cas: dict[Process | None, int] = {}
        omitted: set[int] = set()
        for position, (line, fields) in enumerate(records):
            invocation = pending_cas.pop(fields.process, None)
            if fields.f == "cas" and fields.type is EventType.INVOKE:
                pending_cas[fields.process] = position
            if invocation is not None and _is_cas_with_other_error(fields):
                omitted.add(invocation)
                self.applied_cas_error = "omit"
            else:
                held.append((position, line, fields))
            while held and pending_cas.get(held[0][2].process) != held[0][0]:
                oldest = held.popleft()
                if oldest[0] in omitted:
                    omitted.remove(oldest[0])
                else:
                    yield oldest[1:]
        yield from ((line, fields) for position, line, fields in held if position not in omitted)


def _is_cas_with_other_error(fields: Fields) -> bool:
    return (
        fields.type is EventType.FAIL
        and fields.f == "cas"
        and bool(fields.error)
        and not _FAILED_COMPARISON.search(str(fields.error))
    )


def _is_transaction(value: Any) -> bool:
    return isinstance(value, tuple) and all(
        isinstance(step, tuple) and len(step) == 3 and step[0] in _MICRO_OPERATIONS for step in value
    )
