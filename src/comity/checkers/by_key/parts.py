"""The worker task of an out-of-core check: a subset of the keys goes in, a small summary comes out."""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable
from operator import attrgetter
from typing import NamedTuple

import msgspec

from comity.checkers.by_key.spill import unpack_chunk
from comity.checkers.datatypes import DataType
from comity.checkers.errors import UnsuitableHistory
from comity.checkers.history import History, Operation
from comity.checkers.linearizability import brief_violation, split_by_object, statistics_of, unknown_verdict
from comity.checkers.linearizability.decision import decide
from comity.checkers.linearizability.problem import problem_of
from comity.checkers.verdict import Limits, Status, Verdict

MAX_LISTED_KEYS = 1_000
"""Maximum number of violated keys, and of undecided keys, that are listed. All are counted."""


class Part(NamedTuple):
    """A self-contained worker task: the serialized operations of some keys. The worker reads no file."""

    number: int
    chunks: list[bytes]
    data_type: DataType
    limits: Limits
    only: Collection[Hashable] | None
    """The keys to check, or None for all."""


class Finding(NamedTuple):
    """A key that is violated or undecided."""

    rank: tuple[int, int]
    """(operation count, index of the first operation): the order in which the in-memory check visits keys."""
    part: int
    """The number of the worker task that holds the key, or -1 if the key was too large to check."""
    verdict: Verdict
    beside_violation: Verdict
    """The verdict to report instead of `verdict` if any key is not linearizable. It differs only for an
    undecided key.
    """
    states: int = 0
    """The limit on cached search states under which the violation was found."""


class Tally(msgspec.Struct):
    """Aggregated results of checking a set of keys."""

    keys: Counter[Status] = msgspec.field(default_factory=Counter)
    """The number of keys with each status."""
    statistics: Counter[str] = msgspec.field(default_factory=Counter)
    violated: list[Finding] = []
    unknown: list[Finding] = []

    def add(self, other: Tally) -> None:
        """Merge `other` into this tally."""
        self.keys.update(other.keys)
        self.statistics.update(other.statistics)
        self.violated = sorted(self.violated + other.violated, key=attrgetter("rank"))[:MAX_LISTED_KEYS]
        self.unknown = sorted(self.unknown + other.unknown, key=attrgetter("rank"))[:MAX_LISTED_KEYS]


class PartResult(NamedTuple):
    """The result of checking one worker task: `hard` tallies the keys that hit the limit on cached search
    states, and `settled` the other keys.
    """

    number: int
    settled: Tally
    hard: Tally
    took_ns: int


def objects_in(
    chunks: Iterable[bytes], data_type: DataType, only: Collection[Hashable] | None
) -> list[tuple[tuple[int, int], Hashable, list[Operation]]]:
    """Return (rank, key, relevant operations) for each key in `chunks`, or only for those in `only` if it is
    given. The list is sorted by rank; see `Finding.rank`.
    """
    split = data_type.split
    operations = [o for chunk in chunks for o in unpack_chunk(chunk) if only is None or split(o) in only]
    operations.sort(key=attrgetter("index"))
    first = {split(operation): operation.index for operation in reversed(operations)}
    objects = split_by_object(data_type, History(operations, (), 0))
    return sorted(((len(some), first[key]), key, some) for key, some in objects.items())


def decide_part(part: Part) -> PartResult | UnsuitableHistory:
    """Check the keys of one worker task for linearizability. `UnsuitableHistory` is returned, not raised, so
    that it is not taken for a worker failure.
    """
    try:
        return _decide(part)
    except UnsuitableHistory as error:
        return error


def _decide(part: Part) -> PartResult:
    number, chunks, data_type, limits, only = part
    objects = objects_in(chunks, data_type, only)
    began_ns = limits.clock_ns()
    deadline_ns = None if limits.time_ns is None else began_ns + limits.time_ns
    settled, hard = Tally(), Tally()
    for rank, key, operations in objects:
        answer = decide(problem_of(data_type, operations), limits, deadline_ns)
        tally = hard if answer.hit_state_limit else settled
        tally.statistics.update(statistics_of([answer]))
        if answer.linearizable:
            tally.keys[Status.VALID] += 1
        elif answer.linearizable is False:
            tally.keys[Status.VIOLATION] += 1
            verdict = brief_violation(data_type, key, len(operations))
            tally.violated.append(Finding(rank, number, verdict, verdict, limits.states))
        else:
            assert answer.search_result is not None
            tally.keys[Status.UNKNOWN] += 1
            alone, beside = (
                unknown_verdict(data_type, key, operations, answer.search_result, each)
                for each in (False, True)
            )
            tally.unknown.append(Finding(rank, number, alone, beside))
    del settled.violated[MAX_LISTED_KEYS:], settled.unknown[MAX_LISTED_KEYS:]
    return PartResult(number, settled, hard, limits.clock_ns() - began_ns)
