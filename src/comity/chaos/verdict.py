"""The verdict of a chaos run: linearizability, lost writes, replica equality and unexpected crashes."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from comity.chaos import exit_codes
from comity.chaos.accounting import (
    WriteAccounting,
    account_for_writes,
    longest_outage_ns,
    slowest_recovery_ns,
)
from comity.chaos.guarantees import check_guarantees, violation_messages
from comity.checkers import Analysis, History, Limits, Report, Status, check_history

CHECK_LIMIT_NS = 300_000_000_000
"""The default time limit of the linearizability check."""
EXIT_CODE_BY_STATUS = {
    Status.VALID: exit_codes.HELD,
    Status.VIOLATION: exit_codes.BROKEN,
    Status.UNKNOWN: exit_codes.UNDECIDED,
    Status.UNTESTED: exit_codes.NOTHING_TESTED,
}


@dataclass(frozen=True, slots=True)
class RunVerdict:
    """The results of all checks on one chaos run."""

    report: Report
    """The result of the linearizability check."""
    account: WriteAccounting
    """The result of comparing each key's final value with the writes to it."""
    digests: Mapping[int, tuple[int, str]]
    """The (applied index, hex state digest) of each node, by node ID; empty if the replicas were not
    compared.
    """
    outage_ns: int
    """The longest time without an acknowledged write."""
    recovery_ns: int
    """The longest time from the end of a fault to the next acknowledged write. A fault does not count if no
    write was acknowledged before the next fault began or the run ended.
    """
    problems: tuple[str, ...]
    """The violations, most informative first."""
    levels: Mapping[str, Analysis] = field(default_factory=dict)
    """The result of checking the history of each consistency level below linearizable."""
    keyspaces: Mapping[str, Analysis] = field(default_factory=dict)
    """The result of checking the history of each additional keyspace."""
    losses: Mapping[str, str] = field(default_factory=dict)
    """Additional report lines by label, copied from `Evidence.losses`."""

    @property
    def undecided(self) -> dict[str, Report | Analysis]:
        """The checks that reached no verdict, by level or keyspace."""
        checks: dict[str, Report | Analysis] = {}
        if self.report.status is Status.UNKNOWN:
            checks["linearizable"] = self.report
        for kind, analyses in (("level", self.levels), ("keyspace", self.keyspaces)):
            for name, analysis in analyses.items():
                if Status.UNKNOWN in analysis.models.values():
                    checks[f"{kind} {name}"] = analysis
        return checks

    @property
    def status(self) -> Status:
        """The overall result: violation, unknown (the checker hit a limit), untested (no write was
        acknowledged) or valid.
        """
        if self.problems:
            return Status.VIOLATION
        if self.undecided:
            return Status.UNKNOWN
        if self.report.status is Status.VALID and not self.account.acknowledged:
            return Status.UNTESTED
        return self.report.status

    @property
    def exit_status(self) -> int:
        """The exit code for this result (see `exit_codes`)."""
        return EXIT_CODE_BY_STATUS[self.status]

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable values."""
        return {
            "status": self.status.value,
            "problems": list(self.problems),
            "linearizable": self.report.to_json(),
            "levels": {
                level: {model: status.value for model, status in analysis.models.items()}
                for level, analysis in self.levels.items()
            },
            "keyspaces": {
                name: {model: status.value for model, status in analysis.models.items()}
                for name, analysis in self.keyspaces.items()
            },
            "losses": dict(self.losses),
            "writes": {
                "acknowledged": self.account.acknowledged,
                "refused": self.account.refused,
                "unknown": self.account.unknown,
                "unaccounted": list(self.account.problems),
            },
            "digests": {str(node): list(digest) for node, digest in sorted(self.digests.items())},
            "longest_unavailability_s": round(self.outage_ns / 1e9, 3),
            "slowest_recovery_s": round(self.recovery_ns / 1e9, 3),
        }


@dataclass(slots=True)
class Evidence:
    """The observations from a chaos run that `check_run` evaluates."""

    history: History
    final: Mapping[str, str | None]
    """The value of each key after all faults were healed; None if the key is absent."""
    digests: Mapping[int, tuple[int, str]] = field(default_factory=dict)
    """The (applied log index, hex state digest) of each node, by node ID."""
    unexpected: Counter[str] = field(default_factory=Counter)
    """Error replies that a correct server never sends."""
    crashes: Sequence[str] = ()
    """One message for each node that exited unexpectedly (with the end of its log), and for each process
    failure during fault injection.
    """
    missed: Sequence[str] = ()
    """Other problems, such as recovery or convergence timeouts."""
    faults: Sequence[tuple[int, int]] = ()
    """The start and heal time of each fault, in monotonic nanoseconds."""
    levels: Mapping[str, History] = field(default_factory=dict)
    """The history of each weaker consistency level."""
    keyspaces: Mapping[str, History] = field(default_factory=dict)
    """The history of each additional keyspace."""
    losses: Mapping[str, str] = field(default_factory=dict)
    """Additional report lines by label. They need not concern losses: examples are the writes lost by a
    keyspace that permits loss, the summary of an upgrade, and the anomalies of another system under test.
    """


def check_run(evidence: Evidence, limits: Limits | None = None) -> RunVerdict:
    """Run all checks on the evidence and return the verdict."""
    account = account_for_writes(evidence.history, evidence.final)
    report = check_history(evidence.history, "kv", limits or Limits(time_ns=CHECK_LIMIT_NS))
    problems = list(account.problems)
    if report.status is Status.VIOLATION:
        problems.extend(
            f"{verdict.key}: not linearizable. {verdict.explanation}".strip()
            for verdict in report.verdicts
            if verdict.status is Status.VIOLATION
        )
    if len({digest for _, digest in evidence.digests.values()}) > 1:
        each = ", ".join(
            f"node {node}: {digest[:16]}" for node, (_, digest) in sorted(evidence.digests.items())
        )
        index = next(iter(evidence.digests.values()))[0]
        problems.append(f"the replicas differ at index {index}: {each}")
    levels, keyspaces = check_guarantees(evidence.levels), check_guarantees(evidence.keyspaces)
    problems += [*violation_messages("level", levels), *violation_messages("keyspace", keyspaces)]
    problems.extend(evidence.crashes)
    problems.extend(evidence.missed)
    problems.extend(
        f"unexpected error reply, {times} times: {text}" for text, times in evidence.unexpected.items()
    )
    outage_ns, _ = longest_outage_ns(evidence.history)
    recovery_ns = slowest_recovery_ns(evidence.history, evidence.faults)
    return RunVerdict(
        report=report,
        account=account,
        digests=evidence.digests,
        outage_ns=outage_ns,
        recovery_ns=recovery_ns,
        problems=tuple(problems),
        levels=levels,
        keyspaces=keyspaces,
        losses=evidence.losses,
    )
