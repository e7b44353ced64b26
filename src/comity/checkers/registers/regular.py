"""Regular and safe registers, checked read by read in O(n log n).

Leslie Lamport, "On Interprocess Communication", Distributed Computing 1986, defines them for one writer. For
several writers we use MWR1 of Cheng Shao, Jennifer Welch, Evelyn Pierce, Hyunyoung Lee, "Multiwriter
Consistency Conditions for Shared Memory Registers", SIAM J. Computing 2011: each read, together with all
writes, must be linearizable. That holds exactly if its write was invoked before the read completed and no
other write lies entirely between the two. An indeterminate write never completes, so it overlaps every later
operation and never lies between two.
"""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from comity.checkers.history import Operation
from comity.checkers.registers.describe import describe_operation, value_of
from comity.checkers.registers.problem import comparison_key
from comity.checkers.registers.saturation import Budget
from comity.checkers.registers.timeline import BEFORE_ALL, NEVER, Timeline, returned

DEADLINE_CHECK_INTERVAL = 4096


class WrongRead(NamedTuple):
    """An illegal read: the witness (ending with the read), the anomaly's name, and an explanation."""

    operations: tuple[Operation, ...]
    anomaly: str
    explanation: str


def wrong_read(lines: Iterable[Timeline], safe: bool, budget: Budget) -> WrongRead | None:
    """Return a read that violates regular semantics, if any. With `safe`, skip reads that overlap a write."""
    for line in lines:
        budget.check_deadline()
        invocations = [write.invoked for write in line.writes]
        over = sorted((returned(write), write.index, write) for write in line.writes)
        ends = [end for end, _, _ in over]
        latest = list(accumulate((write for _, _, write in over), _later_invoked))
        for count, read in enumerate(line.reads):
            if count % DEADLINE_CHECK_INTERVAL == 0:
                budget.check_deadline()
            assert read.completed is not None
            ended = bisect_left(ends, read.invoked)
            if safe and bisect_left(invocations, read.completed) > ended:
                continue
            found = _check_read(line, read, latest[ended - 1] if ended else None)
            if found is not None:
                return found
    return None


def _later_invoked(write: Operation, other: Operation) -> Operation:
    return write if write.invoked > other.invoked else other


def _check_read(line: Timeline, read: Operation, latest: Operation | None) -> WrongRead | None:
    """Check one read. `latest` is the last-invoked of the writes that completed before the read began."""
    assert read.completed is not None
    try:
        source = line.source_of(read)
    except KeyError:
        failed = line.failed_write_by_value.get(comparison_key(read.result))
        known = "was never written" if failed is None else "was written by a write that failed"
        return WrongRead(
            (read,) if failed is None else (failed, read),
            "thin-air read",
            f"process {read.process} read {value_of(read)}, which {known}",
        )
    if source is not None and source.invoked > read.completed:
        return WrongRead(
            (source, read),
            "future read",
            f"process {read.process} read {value_of(read)} before {describe_operation(source)} was invoked",
        )
    end = BEFORE_ALL if source is None else returned(source)
    if latest is None or end == NEVER or latest.invoked < end:
        return None
    origin, between = "the initial value", "before the read began"
    if source is not None:
        origin = f"written by process {source.process}"
        between = f"after that write and {between}"
    return WrongRead(
        (latest, read) if source is None else (source, latest, read),
        "stale read",
        f"process {read.process} read {value_of(read)}, {origin}, although {describe_operation(latest)} "
        f"ran entirely {between}",
    )
