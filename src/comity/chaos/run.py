"""The base class of a `comity chaos` run against any system, and its result report."""

import abc
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from comity.chaos import exit_codes
from comity.chaos.cluster import NotConverged
from comity.chaos.faults import FaultEvent
from comity.chaos.servers import Servers
from comity.chaos.verdict import RunVerdict
from comity.checkers.history import Outcome
from comity.checkers.verdict import Status
from comity.ops.processes import ProcessFailed

MAX_SHOWN_PROBLEMS = 10


@dataclass
class Run(abc.ABC):
    """The settings and results of one `comity chaos` run."""

    cluster: Servers
    families: list[str]
    """The names of the groups of faults that the nemesis may inject, such as "kill" and "pause"."""
    seed: int
    clients: int
    rate: float
    """The target number of operations per second, across all clients."""
    history_file: Path
    console: Console
    events: list[FaultEvent] = field(default_factory=list, init=False)
    level_files: dict[str, Path] = field(default_factory=dict, init=False)
    """The file of each additional history, by consistency level or keyspace name."""
    counts: Counter[Outcome] = field(default_factory=Counter, init=False)
    """The number of client operations with each outcome."""

    valid_suffix: ClassVar[str] = "all guarantees held"
    violation_suffix: ClassVar[str] = ""
    """The text after `violation` in the report's last line. `valid_suffix` is the text after `valid`."""

    @abc.abstractmethod
    def execute(self, seconds: float) -> RunVerdict:
        """Run the workload and the nemesis for `seconds`, and return the verdict."""

    def print_configuration(self) -> None:
        """Print the run's configuration."""
        self.console.print(
            f"{len(self.cluster.nodes)} nodes, {self.clients} clients, "
            f"faults: {', '.join(self.families) or 'none'}, seed {self.seed}"
        )

    def progress(self) -> Progress:
        """Return a progress display whose tasks have a `status` field."""
        columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
        return Progress(*columns, TextColumn("{task.fields[status]}"), console=self.console, transient=True)

    def wait_for_recovery(self) -> list[str]:
        """Wait for the cluster to recover from the last fault, and return any problems."""
        try:
            self.cluster.wait_recovered(60)
        except (NotConverged, ProcessFailed) as late:
            return [f"the cluster did not recover after the last fault: {late}"]
        return []

    def to_json(self, judgement: RunVerdict) -> dict[str, object]:
        """Return the result as JSON-serializable values."""
        return judgement.to_json() | {
            "seed": self.seed,
            "operations": {outcome.value: self.counts[outcome] for outcome in Outcome},
            "faults": dict(Counter(event.kind for event in self.events)),
            "history": str(self.history_file),
            "histories": {level: str(path) for level, path in self.level_files.items()},
            "kept": str(self.cluster.directory) if self.cluster.keep else None,
        }

    def show(self, judgement: RunVerdict, options: str) -> None:
        """Print the human-readable report. `options` are those that set the run's seed and bounds."""
        console = self.console

        def print_row(what: str, found: str) -> None:
            console.print(f"{what:24}{found}", markup=False)

        account, report = judgement.account, judgement.report
        ok, fail, info = (self.counts[outcome] for outcome in (Outcome.OK, Outcome.FAIL, Outcome.INFO))
        print_row("options", options)
        print_row("operations", f"{ok:,} acknowledged, {fail:,} failed, {info:,} with unknown outcome")
        kinds = Counter(event.kind for event in self.events)
        print_row("faults", ", ".join(f"{kind} {count}" for kind, count in sorted(kinds.items())) or "none")
        print_row(
            "longest write outage", f"{judgement.outage_ns / 1e9:.2f} s, including periods without a quorum"
        )
        print_row(
            "slowest recovery",
            f"{judgement.recovery_ns / 1e9:.2f} s from the end of a fault to the next write",
        )
        lost = f"{len(account.problems)} not accounted for" if account.problems else "all accounted for"
        print_row("acknowledged writes", f"{account.acknowledged:,}, {lost}")
        print_row(
            "linearizable",
            f"{report.status.value}: {report.operations:,} operations on {report.keys:,} keys, "
            f"checked in {report.seconds:.1f} s",
        )
        for level, analysis in judgement.levels.items():
            results = ", ".join(f"{model} {status.value}" for model, status in analysis.models.items())
            print_row(f"level {level}", f"{analysis.operations:,} operations: {results}")
        for name, analysis in judgement.keyspaces.items():
            results = ", ".join(f"{model} {status.value}" for model, status in analysis.models.items())
            print_row(name, f"{analysis.operations:,} operations: {results}")
        for name, loss in judgement.losses.items():
            print_row(name, loss)
        print_row("replicas", _digest_line(judgement))
        print_row("history", str(self.history_file))
        if self.cluster.keep:
            print_row("data and logs kept", str(self.cluster.directory))
        for problem in judgement.problems[:MAX_SHOWN_PROBLEMS]:
            console.print(f"\n[red]✗[/red] {_escape_markup(problem)}")
        if len(judgement.problems) > MAX_SHOWN_PROBLEMS:
            console.print(
                f"\n... and {len(judgement.problems) - MAX_SHOWN_PROBLEMS:,} more; --json shows them all"
            )
        if judgement.status is Status.UNKNOWN:
            for name, check in judgement.undecided.items():
                console.print(f"\nunknown: {name}: {_escape_markup(check.explanation)}")
        words = {
            exit_codes.HELD: f"[green]valid[/green]: {self.valid_suffix}",
            exit_codes.BROKEN: f"[red]violation[/red]{self.violation_suffix} "
            f"(run again with --seed {self.seed})",
            exit_codes.UNDECIDED: "[yellow]unknown[/yellow]",
            exit_codes.NOTHING_TESTED: "[yellow]nothing was tested[/yellow]: no write was acknowledged",
        }
        console.print(f"\n{words[judgement.exit_status]}")


def _digest_line(judgement: RunVerdict) -> str:
    if not judgement.digests:
        return "not compared"
    digests = {digest for _, digest in judgement.digests.values()}
    index = next(iter(judgement.digests.values()))[0]
    if len(digests) == 1:
        return f"{len(judgement.digests)} equal at index {index:,}, digest {next(iter(digests))[:16]}"
    return f"DIFFERENT at index {index:,}"


def _escape_markup(text: str) -> str:
    return text.replace("[", "\\[")
