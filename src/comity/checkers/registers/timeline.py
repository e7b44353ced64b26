"""Per-key reads and writes in real-time order, the input of the regular, safe and staleness checks.

Indeterminate reads are dropped, and an unread indeterminate write imposes no constraint.
"""

from collections.abc import Hashable, Iterable
from typing import Any

import msgspec

from comity.checkers.datatypes.register import READS, WRITES
from comity.checkers.history import History, Operation, Outcome
from comity.checkers.registers.problem import comparison_key
from comity.checkers.semantics import Semantics

NEVER = 1 << 62
"""The completion index of an indeterminate operation."""
BEFORE_ALL = -1
"""The event index at which the initial value counts as written."""


class Timeline(msgspec.Struct, gc=False):
    """The reads and writes of one key."""

    key: Hashable
    writes: list[Operation]
    """Ok and indeterminate writes, in invocation order."""
    reads: list[Operation]
    """Ok reads, in invocation order."""
    write_by_value: dict[Any, Operation]
    """Maps the `comparison_key` of each value to the write that wrote it."""
    failed_write_by_value: dict[Any, Operation]
    """Maps the `comparison_key` of each value to a failed write of it."""
    initial: Any
    """The `comparison_key` of the initial value."""

    def source_of(self, read: Operation) -> Operation | None:
        """Return the write that `read` observed, or None for the initial value. Raises `KeyError` if there is
        none.
        """
        value = comparison_key(read.result)
        return None if value == self.initial else self.write_by_value[value]


def returned(o: Operation) -> int:
    """Return the operation's completion index, or `NEVER` if it is indeterminate."""
    return NEVER if o.outcome is Outcome.INFO or o.completed is None else o.completed


def timelines(history: History, semantics: Semantics) -> Iterable[Timeline]:
    """Return one timeline per key. The history must satisfy `applies`."""
    lines: dict[Hashable, Timeline] = {}
    initial = comparison_key(semantics.initial)
    wildcard = semantics.nil_read == "wildcard"
    for o in history.operations:
        line = lines.get(o.key)
        if line is None:
            line = lines[o.key] = Timeline(o.key, [], [], {}, {}, initial)
        if o.f in WRITES:
            if o.outcome is Outcome.FAIL:
                line.failed_write_by_value[comparison_key(o.value)] = o
            else:
                line.writes.append(o)
                line.write_by_value[comparison_key(o.value)] = o
        elif o.f in READS and o.outcome is Outcome.OK and not (wildcard and o.result is None):
            line.reads.append(o)
    return lines.values()
