"""Check results and resource limits."""

import enum
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from comity.checkers.history import Operation, thaw

JSON_WITNESS_LIMIT = 200
"""Maximum witness operations written to JSON, counted from the end, where the failure is."""


class Status(enum.StrEnum):
    """The outcome of a check.

    UNKNOWN means that a limit was reached first. UNTESTED means that the history lacks the reads that could
    have shown a violation.
    """

    VALID = "valid"
    VIOLATION = "violation"
    UNKNOWN = "unknown"
    UNTESTED = "untested"


EXIT_STATUS = {Status.VALID: 0, Status.VIOLATION: 1, Status.UNKNOWN: 3, Status.UNTESTED: 4}
"""The exit code of each status. Code 2 is reserved for unusable input."""


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits. A check that exceeds one reports unknown."""

    time_ns: int | None = 60_000_000_000
    """Time limit for the whole check, or None for no limit."""
    states: int = 5_000_000
    """The maximum number of dead-end search states that each search may cache."""
    memory_bytes: int = 1 << 30
    """The maximum estimated memory for a search's cached states, or for the register checkers' bit sets."""
    clock_ns: Callable[[], int] = time.monotonic_ns
    """A monotonic clock in nanoseconds. A constant clock makes the check deterministic, bounded only by
    states and memory.
    """


class Edge(msgspec.Struct, frozen=True):
    """One edge of a cycle: the reason why `source` must precede `target`."""

    source: Operation
    target: Operation
    kind: str
    """ww, wr, rw, process, real-time, session (program order), reads-from, or a model-specific kind."""
    reason: str = ""
    """A readable explanation, such as "read 4, which process 2 wrote"."""
    key: Any = None
    """The key that the edge concerns, if any."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking one key, or a whole history that cannot be split by key."""

    status: Status
    model: str
    data_type: str
    key: Any
    operations: int
    """Number of operations checked."""
    explanation: str = ""
    """A readable explanation of the verdict."""
    witness: tuple[Operation, ...] = ()
    """The operations that demonstrate a violation.

    For linearizability this is the shortest failing prefix of the key's history. Operations pending at its
    end are indeterminate, and those that later failed are omitted. For queues, stacks, sets and locks it is
    reduced, if possible, to a few operations that fail on their own.
    """
    smallest: bool = True
    """For a linearizability violation, whether the failing prefix is known to be the shortest. False if
    a limit was reached first, or if the key is only listed, without a witness. The checkers of other
    models leave it True without minimizing their witnesses.
    """
    linearization: tuple[Operation, ...] = ()
    """The longest valid partial order of the witness."""
    stuck: tuple[Operation, ...] = ()
    """The operations that could come next after `linearization`, but are illegal there or make a later
    response impossible; or else one operation whose result nothing could have produced.
    """
    statistics: Mapping[str, int | str] = {}
    """The algorithm used, and its counts of states, nodes and probes."""
    anomaly: str = ""
    """The anomaly's name in the literature ("G-single", "thin-air read"), if it has one."""
    cycle: tuple[Edge, ...] = ()
    """The edges of the cycle, in order, if the violation is a cycle."""

    def to_json(self) -> dict[str, Any]:
        """Return the verdict as JSON-serializable values, keeping the last `JSON_WITNESS_LIMIT` operations of
        each list.
        """
        fields: dict[str, Any] = {
            "status": self.status.value,
            "model": self.model,
            "type": self.data_type,
            "key": thaw(self.key),
            "operations": self.operations,
            "explanation": self.explanation,
            "statistics": dict(self.statistics),
        }
        if self.status is Status.VIOLATION:
            fields["smallest"] = self.smallest
            fields["witness_operations"] = len(self.witness)
            fields["witness"] = _operations_to_json(self.witness)
            fields["linearization"] = _operations_to_json(self.linearization)
            fields["stuck"] = _operations_to_json(self.stuck)
            if self.anomaly:
                fields["anomaly"] = self.anomaly
            if self.cycle:
                fields["cycle"] = [
                    {
                        "from": edge.source.index,
                        "to": edge.target.index,
                        "kind": edge.kind,
                        "key": thaw(edge.key),
                        "reason": edge.reason,
                    }
                    for edge in self.cycle
                ]
        return fields


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking a whole history against one model."""

    status: Status
    model: str
    data_type: str
    operations: int
    keys: int
    """Number of keys in the history."""
    verdicts: tuple[Verdict, ...]
    """The verdicts of the keys that are not valid, violations first. Start with the first one."""
    established: str
    """A one-sentence summary of what was verified, even if the check stopped early."""
    seconds: float
    """Time spent checking, excluding parsing, as measured by `Limits.clock_ns`."""
    statistics: Mapping[str, int]
    """Search statistics, summed over all keys."""

    @property
    def valid(self) -> bool:
        """Return True only if the whole history was checked and found valid."""
        return self.status is Status.VALID

    def __bool__(self) -> bool:
        """Return `valid`, so that `assert check_history(...)` fails on a violation."""
        return self.valid

    @property
    def exit_status(self) -> int:
        """Return the CLI exit code; see `EXIT_STATUS`."""
        return EXIT_STATUS[self.status]

    @property
    def explanation(self) -> str:
        """Return the first verdict's explanation, or the summary if there are no verdicts."""
        return self.verdicts[0].explanation if self.verdicts else self.established

    def to_json(self) -> dict[str, Any]:
        """Return the report as JSON-serializable values."""
        return {
            "status": self.status.value,
            "models": {self.model: self.status.value},
            "type": self.data_type,
            "operations": self.operations,
            "keys": self.keys,
            "established": self.established,
            "seconds": round(self.seconds, 6),
            "statistics": dict(self.statistics),
            "verdicts": [verdict.to_json() for verdict in self.verdicts],
        }


def _operations_to_json(operations: Sequence[Operation]) -> list[dict[str, Any]]:
    return [
        {
            "index": o.index,
            "process": o.process,
            "f": o.f,
            "key": thaw(o.key),
            "value": thaw(o.value),
            "result": thaw(o.result),
            "outcome": o.outcome.value,
            "invoked": o.invoked,
            "completed": o.completed,
            "invoked_ns": o.invoked_ns,
            "completed_ns": o.completed_ns,
        }
        for o in operations[-JSON_WITNESS_LIMIT:]
    ]
