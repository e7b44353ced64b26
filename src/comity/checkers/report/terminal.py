"""Prints an analysis in the terminal: the status of each model, the witnesses, and a suggested next step."""

from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from comity.checkers.analysis import Analysis
from comity.checkers.history import Operation, Outcome
from comity.checkers.inputs import Reading
from comity.checkers.registers import Staleness
from comity.checkers.verdict import Status, Verdict

SHOWN_VERDICTS = 4
SHOWN_OPERATIONS = 16
COLOURS = {
    Status.VALID: "green",
    Status.VIOLATION: "red",
    Status.UNKNOWN: "yellow",
    Status.UNTESTED: "yellow",
}
STATUS_LABELS = {Status.VALID: "holds", Status.VIOLATION: "violated"}


def show(
    console: Console,
    file: str,
    reading: Reading,
    analysis: Analysis,
    page: Path | None = None,
    outcomes: dict[str, int] | None = None,
    assumptions: Sequence[str] = (),
) -> None:
    """Print the report for one file. Pass the total `outcomes` if `reading` holds only the first batch."""
    outcomes = outcomes or reading.history.outcomes()
    console.print(
        f"[bold]{escape(file)}[/]: {analysis.operations:,} operations ({outcomes['ok']:,} ok, "
        f"{outcomes['fail']:,} fail, {outcomes['info']:,} unknown), {escape(reading.format)}, read as "
        f"{escape(analysis.data_type)}, checked in {analysis.seconds:.2f} s"
    )
    if analysis.status is Status.UNTESTED:
        _print_assumptions(console, assumptions)
        console.print(f"\n[yellow bold]{analysis.status.value}[/]: {escape(analysis.established)}")
        return
    table = Table(box=None, padding=(0, 2), show_header=False)
    for model, status in analysis.models.items():
        table.add_row(f"  {model}", f"[{COLOURS[status]}]{STATUS_LABELS.get(status, status.value)}[/]")
    console.print(table)
    # Print a verdict only once even if several models share it.
    different = list({verdict.explanation: verdict for verdict in reversed(analysis.verdicts)}.values())[::-1]
    for verdict in different[:SHOWN_VERDICTS]:
        _print_verdict(console, verdict)
    if len(different) > SHOWN_VERDICTS:
        console.print(f"\nand {len(different) - SHOWN_VERDICTS} more: see --html FILE or --json")
    holds = ", ".join(analysis.strongest) or "none of those requested"
    colour = COLOURS[analysis.status]
    if analysis.staleness is not None and analysis.staleness.at_most > 1:
        console.print(f"\nstaleness: {_describe_staleness(analysis.staleness)}")
    _print_assumptions(console, assumptions)
    console.print(f"\n[{colour} bold]{analysis.status.value}[/]: strongest model satisfied: [bold]{holds}[/]")
    console.print(_next_step_hint(analysis, page), style="dim")


def _print_assumptions(console: Console, assumptions: Sequence[str]) -> None:
    if assumptions:
        console.print("\nthe verdict depends on:")
    for line in assumptions:
        console.print(f"  {line}", markup=False, emoji=False)


def _print_verdict(console: Console, verdict: Verdict) -> None:
    key = "" if verdict.key is None else f" (key {verdict.key!r})"
    name = f"{verdict.anomaly}, not {verdict.model}" if verdict.anomaly else f"not {verdict.model}"
    if verdict.status is Status.UNKNOWN:
        name = f"{verdict.model} unknown"
    console.print(f"\n[bold {COLOURS[verdict.status]}]{escape(name + key)}[/]")
    console.print("  " + escape(verdict.explanation))
    shown = verdict.witness[-SHOWN_OPERATIONS:]
    if verdict.status is Status.VIOLATION and shown and not verdict.linearization:
        if len(shown) < len(verdict.witness):
            console.print(f"  the last {len(shown)} of {len(verdict.witness)} operations of the witness:")
        for operation in shown:
            console.print("  " + escape(_describe_operation(operation)), style="dim")


def _describe_operation(o: Operation) -> str:
    where = "" if o.key is None else f" {o.key}"
    result = f" -> {o.result!r}" if o.outcome is Outcome.OK and o.result != o.value else ""
    value = "" if o.value is None else f" {o.value!r}"
    end = "" if o.outcome is Outcome.OK else f" ({o.outcome.value})"
    return f"#{o.index} process {o.process}: {o.f}{where}{value}{result}{end}"


def _describe_staleness(staleness: Staleness) -> str:
    low, high = staleness.at_least, staleness.at_most
    if low == high:
        return f"k = {high} (at best, every read returns one of the last {high} writes)"
    return (
        f"k is {low} to {high} (every read returns one of the last {high} "
        f"writes, but not always one of the last {low - 1})"
    )


def _next_step_hint(analysis: Analysis, page: Path | None) -> str:
    if page is not None:
        return f"HTML report: {page}"
    if analysis.status is Status.UNKNOWN:
        return "next: raise --seconds, --memory or --states, or check a single --model"
    if "parts" in analysis.statistics:
        return f"{analysis.keys:,} keys were checked separately; other models, --html and --svg need --whole"
    if analysis.status is Status.VIOLATION:
        return (
            "next: pass --html FILE for a timeline, or --model NAME to check only the model that you expect"
        )
    return "every model that was checked holds"
