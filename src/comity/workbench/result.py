"""The result of a run. A program that never replies violates nothing, but does not pass either."""

from collections import Counter
from statistics import median
from typing import Any

import msgspec

from comity.checkers import History, Outcome, Status
from comity.workbench.harness import Harness
from comity.workbench.messages import Message, NodeError, printable
from comity.workbench.settings import Settings
from comity.workbench.workloads.base import Judgement

EXIT_STATUS = {"valid": 0, "violation": 1, "misbehaved": 1, "unknown": 3, "untested": 4}
LAST_LINES, EXPLANATION_BYTES = 12, 1 << 16
"""The limits on the lines of standard error that an explanation quotes, and on its total size."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The verdict of a run, with its history, statistics, messages and logs."""

    status: str
    """A key of `EXIT_STATUS`. Only "valid" is a pass."""
    explanation: str
    program: str
    workload: str
    settings: Settings
    history: History
    judgement: Judgement
    """The result of the workload's checker; empty if the program misbehaved, because nothing is
    checked then.
    """
    figures: dict[str, float]
    """Statistics by name, such as message counts and latencies."""
    errors: dict[str, int]
    """The number of unsuccessful requests, by reason."""
    messages: list[Message]
    """The first messages of the run, up to `Bounds.journal_bytes`."""
    logs: dict[str, str]
    """The tail of each node's standard error."""
    model: str = ""
    """The consistency model that the workload checks, if it has one."""

    @property
    def options(self) -> dict[str, str]:
        """Return the value that each option of `comity workbench run` had, with defaults resolved."""
        settings = self.settings
        values = msgspec.structs.asdict(settings) | {
            "clients": settings.client_count,
            "faults": "" if settings.schedule else ",".join(settings.fault_kinds) or "none",
            "model": self.model or settings.model,
        }
        return {
            f"--{name.replace('_', '-')}": str(value).removesuffix(".0")
            for name, value in values.items()
            if value != "" and name not in ("bounds", "schedule")
        }

    @property
    def assumptions(self) -> list[str]:
        """Return sentences that say what the run left out, and which options change that."""
        settings = self.settings
        is_injected = {
            "faults (--faults)": bool(settings.fault_kinds or settings.schedule),
            "random message loss (--loss)": settings.loss > 0,
            "reordering (--latency-ms with --distribution)": (
                settings.latency_ms > 0 and settings.distribution != "constant"
            ),
        }
        omitted = [what for what, injected in is_injected.items() if not injected]
        lines = [f"Not injected: {', '.join(omitted)}."] if omitted else []
        if settings.clock == "real":
            lines.append(
                "The same seed may give another result, unless the program runs with --clock virtual."
            )
        return lines

    @property
    def valid(self) -> bool:
        """Return True if the workload's guarantee was tested and satisfied."""
        return self.status == "valid"

    @property
    def exit_status(self) -> int:
        """Return the CLI exit code; see docs/reference/cli.md."""
        return EXIT_STATUS[self.status]

    @property
    def outcomes(self) -> dict[str, dict[str, int]]:
        """Return the number of ok, fail and info outcomes for each request type."""
        counts = Counter((each.f, each.outcome) for each in self.history.operations)
        return {f: {outcome.value: counts[f, outcome] for outcome in Outcome} for f, _ in sorted(counts)}

    def __repr__(self) -> str:
        return f"<{self.workload}, seed {self.settings.seed}, {self.status}: {self.explanation}>"

    def to_json(self) -> dict[str, Any]:
        """Return a summary of the result as JSON-serializable values."""
        plain = ("status", "explanation", "program", "workload", "outcomes", "errors", "figures", "settings")
        verdicts = [verdict.to_json() for verdict in self.judgement.verdicts]
        summary = {name: msgspec.to_builtins(getattr(self, name)) for name in plain}
        return summary | {"options": self.options, "assumptions": self.assumptions, "verdicts": verdicts}


def build_result(program: str, harness: Harness, failure: NodeError | None, logs: dict[str, str]) -> Result:
    """Check the history of a finished run and build its result."""
    history = harness.clients.history.build()
    if failure:
        judgement, status, explanation = Judgement(), "misbehaved", str(failure)
        if lines := logs.get(failure.node, "").splitlines()[-LAST_LINES:]:
            explanation += "\n  ".join(["\nIts standard error ends with:", *lines])
    else:
        judgement = harness.workload.judge(history)
        status, explanation = _verdict(harness, history, judgement)
    return Result(
        status=status,
        explanation=printable(explanation.encode(errors="replace"), EXPLANATION_BYTES),
        program=program,
        workload=harness.workload.name,
        settings=harness.settings,
        history=history,
        judgement=judgement,
        figures={
            name: round(value, 2) for name, value in (_figures(harness, history) | judgement.figures).items()
        },
        errors=dict(harness.clients.errors),
        messages=harness.network.recorded_messages,
        logs=logs,
        model=harness.workload.checked_model(),
    )


def _verdict(harness: Harness, history: History, judgement: Judgement) -> tuple[str, str]:
    """Return the status and explanation of a run in which the program kept to the protocol."""
    if judgement.status is Status.VIOLATION:
        return "violation", judgement.explanation
    done = [each.f for each in history.operations if each.outcome is Outcome.OK]
    if not history.operations:
        return "untested", "No request was sent: raise --seconds or --rate."
    if len(done) / len(history) < (wanted := harness.settings.availability):
        return (
            "violation",
            f"{len(done):,} of {len(history):,} requests succeeded, less than {wanted:.1%} (--availability).",
        )
    if never := sorted({each.f for each in history.operations}.difference(done)):
        return "untested", f"No {' and no '.join(never)} request succeeded, so the guarantee was not tested."
    if harness.clients.history_bytes > harness.settings.bounds.history_bytes:
        # Otherwise a program could pass by sending replies so long that the clients stop before the first
        # fault.
        return "untested", "The history reached its size limit, so the clients stopped early: lower --rate."
    if judgement.status is Status.UNTESTED:
        return "untested", "No read succeeded, so the guarantee was not tested: raise --seconds or --rate."
    if judgement.status is Status.UNKNOWN:
        return "unknown", judgement.explanation
    if silent := harness.clients.unfinished_nodes:
        return (
            "unknown",
            f"Some final requests to {', '.join(silent)} received no reply within --timeout-seconds.",
        )
    return "valid", harness.workload.promise


def _figures(harness: Harness, history: History) -> dict[str, float]:
    network = harness.network
    sent = {
        kind: sum(network.sent(sender, kind) for sender in network.links)
        for kind in ("nodes", "services", "clients")
    }
    figures = {
        "seconds": harness.now_ns / 1e9,
        "operations": len(history),
        "messages": sum(sent.values()),
        "messages_between_nodes": sent["nodes"],
        "messages_with_services": sent["services"],
        "messages_per_operation": (sent["nodes"] + sent["services"]) / max(1, len(history)),
        **{f"dropped_by_{reason}": count for reason, count in sorted(network.dropped.items())},
    }
    answered = (each for each in history.operations if each.outcome is Outcome.OK)
    if took := [((each.completed_ns or 0) - (each.invoked_ns or 0)) / 1e6 for each in answered]:
        figures |= {"median_latency_ms": median(took), "longest_latency_ms": max(took)}
    if harness.settings.clock == "real":
        figures["longest_lag_ms"] = network.max_lag_ns / 1e6
    return figures
