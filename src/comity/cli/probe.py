"""`comity probe`: continuously check the consistency of a running cluster."""

from __future__ import annotations

import json
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from comity.cli.errors import fail
from comity.cli.options import AsJson, Url
from comity.cli.value_options import duration_option
from comity.ops.local.child import Parent
from comity.ops.node_status import NoNodeReachableError
from comity.ops.redis_connection import reject_connection_options

if TYPE_CHECKING:
    from comity.ops.probe.keyspace import KeyspaceProbe
    from comity.ops.probe.runner import ProbeRunner

DEFAULT_OPERATIONS_PER_S = 10.0


def watch(
    url: Url = "",
    rate: Annotated[
        float, typer.Option(min=0.1, max=1000, help="Total operations per second across all keyspaces.")
    ] = DEFAULT_OPERATIONS_PER_S,
    keyspace: Annotated[list[str] | None, typer.Option(help="Probe only this keyspace. Repeatable.")] = None,
    keep: Annotated[
        Path, typer.Option(help="Directory for the histories of violations, for use with `comity check`.")
    ] = Path("comity-watch"),
    seconds: Annotated[
        float, duration_option("Stop after this many seconds; 0 runs until interrupted.", least=0)
    ] = 0.0,
    as_json: AsJson = False,
    stop_with_parent: Annotated[
        int, typer.Option(metavar="PID", help="Stop when this parent process exits; 0 disables the check.")
    ] = 0,
    idle_rate: Annotated[
        float | None,
        typer.Option(
            min=0.1,
            max=1000,
            help="Operations per second while the cluster is healthy and no client is active.",
            show_default="--rate",
        ),
    ] = None,
) -> None:
    """Continuously check that a running cluster meets its consistency guarantees.

    The probe reads and writes a few keys of its own in every keyspace, through all nodes, and checks the
    history as `comity check` does. The dashboard and `comity top` show the results. Exits with status 1
    if it detected a violation.

    \b
    Example:
        comity probe --url redis://127.0.0.1:7001 --seconds 60
    """
    from comity.ops.probe.runner import ProbeRunner

    if idle_rate is not None and not idle_rate <= rate:
        fail("probe", f"--idle-rate {idle_rate:g} must not exceed --rate {rate:g}", 2)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        reject_connection_options(url)
        runner = ProbeRunner(
            url, rate, keyspace or [], keep, lambda probe: _print_violation(probe, as_json), idle_rate
        )
    except ValueError as error:
        fail("probe", str(error), 2)
    except NoNodeReachableError as error:
        fail("probe", str(error), 1)
    runner.refresh()
    if missing := set(keyspace or ()) - runner.probes.keys():
        fail("probe", f"keyspace {min(missing)!r} does not exist; see `comity keyspace list`", 2)
    when_idle = f", {idle_rate:g} while the cluster is idle" if idle_rate else ""
    typer.echo(
        f"comity probe: {rate:g} operations per second on {len(runner.nodes)} nodes{when_idle}", err=True
    )
    ended_s = time.monotonic() + seconds if seconds else float("inf")
    parent = Parent(stop_with_parent)
    try:
        while time.monotonic() < ended_s and not parent.gone:
            runner.step()
    except KeyboardInterrupt:
        pass
    finally:
        runner.close()
        _print_summary(runner, as_json)
    # A signal can arrive after a probe has found a violation, and before the runner has counted it.
    has_found = any(probe.analysis is not None for probe in runner.probes.values())
    raise typer.Exit(1 if runner.violations or has_found else 0)


def _print_summary(runner: ProbeRunner, as_json: bool) -> None:
    for probe in runner.probes.values():
        verdict = probe.verdict
        if as_json:
            typer.echo(msgspec.json.encode(verdict).decode())
            continue
        words = "verified" if verdict.holds else f"VIOLATED, see {verdict.history}"
        away = f", unavailable for {verdict.unavailable_ms / 1000:.1f} s" if verdict.unavailable_ms else ""
        typer.echo(f"{verdict.keyspace}: {verdict.level} {words}, {verdict.operations:,} operations{away}")


def _print_violation(probe: KeyspaceProbe, as_json: bool) -> None:
    analysis = probe.analysis
    assert analysis is not None
    if as_json:
        typer.echo(
            json.dumps({"keyspace": probe.name, "history": str(probe.history_path), **analysis.to_json()})
        )
    else:
        typer.echo(f"keyspace {probe.name} is not {probe.level}: {analysis.explanation}")
        typer.echo(f"  inspect the history: comity check {probe.history_path}")
