"""`comity scrub`: verify all stored data and compare the replicas now."""

import json
import time
from typing import Annotated

import msgspec
import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from comity.cli.errors import exit_on_error, fail
from comity.cli.options import AsJson, Url
from comity.cli.progress import LINE_EVERY_S
from comity.cli.value_options import duration_option
from comity.formats.escaping import one_line
from comity.ops.node_status import NoNodeReachableError, query_members
from comity.ops.scrub import (
    INCOMPLETE,
    INTACT,
    NOT_INTACT,
    REMEDY,
    ClusterIntegrity,
    ScrubResult,
    ScrubRun,
    describe,
    describe_repair,
)

EXIT_CODES = {INTACT: 0, NOT_INTACT: 1, INCOMPLETE: 3}


def scrub(
    url: Url = "",
    timeout: Annotated[
        float | None,
        duration_option("Stop waiting after this many seconds. Default: a day without progress.", least=0),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Verify all stored data and compare the replicas now, and wait for any repairs.

    Exits with code 0 if all data is intact or was repaired, 1 if damage remains, and 3 if some data could not
    be checked. Interrupting the command does not stop the scrub.

    \b
    Example:
      comity scrub
    """
    try:
        seen = query_members(url)
    except ValueError as error:
        fail("scrub", str(error), 2)
    except NoNodeReachableError as error:
        fail("scrub", str(error), EXIT_CODES[INCOMPLETE])
    with exit_on_error("scrub"), _Display() as display:
        result = ScrubRun(seen, display.show).run(timeout)
    typer.echo(_as_json(result) if as_json else "\n".join(map(one_line, _lines(result))))
    raise typer.Exit(EXIT_CODES[result.outcome])


class _Display:
    """Shows the progress and each new problem on standard error: as a bar on a terminal, else as lines."""

    def __init__(self) -> None:
        self.console = console = Console(stderr=True, markup=False, highlight=False, soft_wrap=True)
        columns = BarColumn(20), TextColumn("{task.description}"), TimeElapsedColumn()
        self.bar = Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
        self.task = self.bar.add_task("starting", total=101)  # At its total, the clock would stop.
        self.printed: set[str] = set()
        self.printed_s = time.monotonic()

    def __enter__(self) -> _Display:
        self.bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self.console.is_terminal:
            self.bar.stop()

    def show(self, percent: int, now: ClusterIntegrity) -> None:
        """Display the latest reports."""
        for line in map(describe, now.problems):
            if line not in self.printed:
                self.printed.add(line)
                self.console.print(f"found: {one_line(line)}")
        text = "repairing" if now.is_repairing else f"scrubbing: {percent} %" if percent < 100 else "waiting"
        self.bar.update(self.task, completed=percent, description=text)
        if not self.console.is_terminal and time.monotonic() >= self.printed_s + LINE_EVERY_S:
            self.printed_s = time.monotonic()
            self.console.print(text)


def _lines(result: ScrubResult) -> list[str]:
    now = result.integrity
    lines = [describe_repair(node, now.nodes[node]) for node in result.repaired]
    lines += map(describe, now.findings)
    lines += [f"node {node}: was not scrubbed, because it {why}" for node, why in now.absent.items()]
    lines += [f"node {node}: has not finished; see `comity status` later" for node in result.unfinished]
    if result.outcome == NOT_INTACT:
        return [*lines, f"not intact: {REMEDY}"]
    if result.outcome == INCOMPLETE:
        return [*lines, "incomplete: no damage is known, but not all data was checked; see `comity status`"]
    if all(report.compares for report in now.nodes.values()):
        return [*lines, "intact: all checksums are correct, and the compared replicas agree"]
    return [*lines, "intact: all checksums are correct; comparison begins at `comity upgrade finalize`"]


def _as_json(result: ScrubResult) -> str:
    now = result.integrity
    fields = {
        "result": result.outcome,
        "findings": now.findings,
        "repaired": result.repaired,
        "unchecked": sorted([*now.absent, *result.unfinished]),
        "nodes": now.nodes,
    }
    return json.dumps(msgspec.to_builtins(fields), indent=1)
