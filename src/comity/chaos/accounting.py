"""Checks each key's final value against the writes that clients sent, in addition to the linearizability
check.

This needs no search and names a lost write in one sentence, so it is reported first. Each type of key (see
`workload_keys`) has its own rule:

    ledger     an acknowledged value is present at the end; a rejected one is not
    log        an acknowledged element is present exactly once; one of unknown outcome at most once
    counter    between the acknowledged INCRs and those plus the unknown ones; no value returned twice
    register   the final value may have been written by a client, and no acknowledged write began
               after the write of that value was acknowledged

The final reads happen after all faults are healed.
"""

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from comity.chaos.workload_keys import Kind, kind_of
from comity.checkers.history import History, Operation, Outcome

WRITE_OPERATIONS = frozenset({"SET", "cas", "INCR", "APPEND"})


@dataclass(frozen=True, slots=True)
class WriteAccounting:
    """Counts of writes by outcome, and the writes that could not be accounted for."""

    acknowledged: int
    refused: int
    """The number of writes that definitely failed."""
    unknown: int
    """The number of writes whose outcome is unknown."""
    problems: tuple[str, ...]
    """One sentence for each lost or unexplained write; empty when every write is accounted for."""


def account_for_writes(history: History, final: Mapping[str, str | None]) -> WriteAccounting:
    """Compare the writes of a history with each key's final value (None if the key is absent).

    A written key that is missing from `final` is also a problem, because it was never read back.
    """
    counts: Counter[Outcome] = Counter()
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in history.operations:
        if operation.f in WRITE_OPERATIONS:
            counts[operation.outcome] += 1
            by_key[operation.key].append(operation)
    problems: list[str] = []
    for key, writes in by_key.items():
        if key not in final:
            problems.append(f"{key} was written but has no final read")
            continue
        problems.extend(_key_problems(key, writes, final[key]))
    return WriteAccounting(counts[Outcome.OK], counts[Outcome.FAIL], counts[Outcome.INFO], tuple(problems))


def _key_problems(key: str, writes: Sequence[Operation], found: str | None) -> Iterator[str]:
    kind = kind_of(key)
    if kind is Kind.COUNTER:
        return _counter_problems(key, writes, found)
    if kind is Kind.LOG:
        return _log_problems(key, writes, found or "")
    return _register_problems(key, writes, found)


def written_value(operation: Operation) -> str:
    """Return the value that a SET or compare-and-set writes."""
    return str(operation.value[1] if operation.f == "cas" else operation.value)


def _register_problems(key: str, writes: Sequence[Operation], found: str | None) -> Iterator[str]:
    possible = {written_value(write) for write in writes if write.outcome is not Outcome.FAIL}
    acknowledged = [write for write in writes if write.outcome is Outcome.OK]
    if found is None:
        if acknowledged:
            last = _describe_write(acknowledged[-1])
            yield f"{key}: {last} was acknowledged, but the final read found no key"
        return
    if found in possible:
        yield from _lost_writes(key, acknowledged, found)
        return
    refused = [write for write in writes if written_value(write) == found]
    if refused:
        yield f"{key}: {_describe_write(refused[0])} was rejected, but the final read returned its value"
    else:
        yield f"{key}: the final read returned {found!r}, which was never written"


def _lost_writes(key: str, acknowledged: Sequence[Operation], found: str) -> Iterator[str]:
    """Report acknowledged writes that began after the write of the final value was acknowledged: they were
    lost.
    """
    kept = [write for write in acknowledged if written_value(write) == found]
    if not kept or kept[0].completed is None:
        return
    later = [write for write in acknowledged if write.invoked > kept[0].completed]
    if later:
        yield (
            f"{key}: {_describe_write(later[-1])} was acknowledged, but the final read returned the older "
            f"{found!r}: {len(later)} acknowledged writes lost"
        )


def _log_problems(key: str, writes: Sequence[Operation], found: str) -> Iterator[str]:
    words = Counter(f"{word};" for word in found.split(";") if word)
    for write in writes:
        times = words.pop(write.value, 0)
        if write.outcome is Outcome.OK and times == 0:
            yield f"{key}: {_describe_write(write)} was acknowledged, but is not in the final log"
        elif write.outcome is Outcome.FAIL and times:
            yield f"{key}: {_describe_write(write)} was rejected, but is in the final log"
        elif times > 1:
            yield f"{key}: {_describe_write(write)} was sent once, but is in the log {times} times"
    for word in words:
        yield f"{key}: the log contains {word!r}, which was never appended"


def _counter_problems(key: str, writes: Sequence[Operation], found: str | None) -> Iterator[str]:
    counts = Counter(write.outcome for write in writes)
    value = int(found or 0)
    least, most = counts[Outcome.OK], counts[Outcome.OK] + counts[Outcome.INFO]
    if value < least:
        yield f"{key}: {least} INCRs were acknowledged, but the final value is {value}: {least - value} lost"
    elif value > most:
        yield f"{key}: at most {most} INCRs could have been applied, but the final value is {value}"
    answers = Counter(write.result for write in writes if write.outcome is Outcome.OK)
    for answer, times in answers.items():
        if times > 1:
            yield f"{key}: INCR returned the value {answer} to {times} requests"


def _describe_write(write: Operation) -> str:
    return f"{write.f.upper()} {written_value(write)!r} by process {write.process}"


def write_ack_times_ns(history: History) -> list[int]:
    """Return the sorted times at which writes were acknowledged, in monotonic nanoseconds."""
    return sorted(
        operation.completed_ns
        for operation in history.operations
        if operation.outcome is Outcome.OK
        and operation.f in WRITE_OPERATIONS
        and operation.completed_ns is not None
    )


def longest_outage_ns(history: History, since_ns: int = 0) -> tuple[int, int]:
    """Return the length and start time of the longest period in which no write was acknowledged.

    Periods that ended before `since_ns` are ignored, as is the time before the first acknowledgement and
    after the last.
    """
    pairs = itertools.pairwise(write_ack_times_ns(history))
    return max(((later - earlier, earlier) for earlier, later in pairs if later >= since_ns), default=(0, 0))


def slowest_recovery_ns(history: History, faults: Sequence[tuple[int, int]]) -> int:
    """Return the longest time from the end of a fault to the next acknowledged write.

    `faults` holds (start, heal) times in monotonic nanoseconds. A fault is ignored if no write was
    acknowledged after it, or if the next fault began first.
    """
    times = write_ack_times_ns(history)
    slowest = 0
    for _, healed_ns in faults:
        place = bisect.bisect_left(times, healed_ns)
        if place == len(times):
            continue
        following = min((other for other, _ in faults if other > healed_ns), default=None)
        if following is None or times[place] <= following:
            slowest = max(slowest, times[place] - healed_ns)
    return slowest
