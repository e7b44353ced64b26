"""`comity workbench`: test a distributed program written in any language under injected faults."""

import json
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any

import typer

from comity import workbench
from comity.chaos import exit_codes
from comity.cli.errors import fail
from comity.cli.options import AsJson, complete_from
from comity.cli.value_options import duration_option
from comity.workbench import WORKLOADS, Settings, Unusable
from comity.workbench.report import PAGE
from comity.workbench.settings import CLOCKS, DISTRIBUTIONS, FAULTS
from comity.workbench.topologies import TOPOLOGIES

app = typer.Typer(add_completion=False)

DEFAULT_SETTINGS = Settings()


def _choice(words: str, names: Collection[str]) -> Any:
    return typer.Option(help=f"{words}: {', '.join(names)}.", autocompletion=complete_from(*names))


@app.command()
def run(
    context: typer.Context,
    program: Annotated[
        list[str],
        typer.Argument(help="A .py, .js, .rb or .go file, or any executable. Put its options after --."),
    ],
    workload: Annotated[str, _choice("Workload to run", WORKLOADS)],
    nodes: Annotated[int, typer.Option(help="Number of nodes (processes).")] = DEFAULT_SETTINGS.nodes,
    clients: Annotated[
        int, typer.Option(help="Number of clients; 0 means two per node.")
    ] = DEFAULT_SETTINGS.clients,
    seconds: Annotated[float, duration_option("How long clients send requests.")] = DEFAULT_SETTINGS.seconds,
    rate: Annotated[
        float, typer.Option(help="Requests per second, across all clients.")
    ] = DEFAULT_SETTINGS.rate,
    seed: Annotated[
        int, typer.Option(help="Seed for faults, delays, losses and requests.")
    ] = DEFAULT_SETTINGS.seed,
    clock: Annotated[
        str,
        _choice("Clock (virtual is deterministic, but the program must reply to ticks)", CLOCKS),
    ] = DEFAULT_SETTINGS.clock,
    topology: Annotated[
        str, _choice("Topology for the broadcast workload", TOPOLOGIES)
    ] = DEFAULT_SETTINGS.topology,
    latency_ms: Annotated[
        float, duration_option("Mean latency of messages to other nodes and services.", "ms")
    ] = DEFAULT_SETTINGS.latency_ms,
    distribution: Annotated[
        str, _choice("Latency distribution", DISTRIBUTIONS)
    ] = DEFAULT_SETTINGS.distribution,
    loss: Annotated[
        float, typer.Option(help="Fraction of messages between nodes to drop.")
    ] = DEFAULT_SETTINGS.loss,
    faults: Annotated[
        str | None, _choice("Comma-separated faults (default: partition)", [*FAULTS, "none"])
    ] = None,
    fault_seconds: Annotated[
        float, duration_option("Approximate duration of each fault and of the interval before it.")
    ] = DEFAULT_SETTINGS.fault_seconds,
    timeout_seconds: Annotated[
        float, duration_option("Client request timeout.")
    ] = DEFAULT_SETTINGS.timeout_seconds,
    settle_seconds: Annotated[
        float, duration_option("Time for nodes to converge before the final reads.")
    ] = DEFAULT_SETTINGS.settle_seconds,
    start_seconds: Annotated[
        float, duration_option("Timeout for a node's reply to init or to a tick.")
    ] = DEFAULT_SETTINGS.start_seconds,
    model: Annotated[
        str, typer.Option(help="Check a weaker consistency model (lin-kv and txn workloads only).")
    ] = "",
    availability: Annotated[
        float, typer.Option(help="Fraction of requests that must succeed.")
    ] = DEFAULT_SETTINGS.availability,
    folder: Annotated[
        Path | None, typer.Option(help="Report directory (default: a new one in results/workbench).")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run a program as a cluster, inject faults and check its history.

    The program must speak the Maelstrom protocol on standard input and output.

    Exit codes: 0 valid; 1 violation, crash or protocol error; 2 usage error; 3 unknown; 4 untested (for
    example, a request type never succeeded).

    \b
    Example:
        comity workbench run node.py --workload broadcast --faults partition,pause
    """
    chosen = {name: value for name, value in context.params.items() if name in Settings.__struct_fields__}
    if faults is not None:
        chosen["faults"] = tuple(kind for kind in faults.replace(",", " ").split() if kind != "none")
    folder = folder or Path(
        "results", "workbench", f"{workload}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    )
    try:
        result = workbench.run(program, workload, Settings(**chosen), folder=folder)
    except (Unusable, OSError) as error:
        fail("workbench run", str(error), exit_codes.UNUSABLE)
    if as_json:
        typer.echo(json.dumps({**result.to_json(), "report": str(folder / PAGE)}))
    else:
        typer.echo("\n".join([*_format_result(result), f"Report: {folder / PAGE}"]))
    raise typer.Exit(result.exit_status)


def _format_result(result: workbench.Result) -> list[str]:
    counts, figures = result.history.outcomes(), result.figures
    return [
        f"{result.status}: {result.explanation}",
        (
            f"{counts['ok']:,} requests succeeded, {counts['fail']:,} failed, "
            f"{counts['info']:,} had an unknown outcome; "
            f"{figures['messages']:,} messages in {figures['seconds']:.1f} s of {result.settings.clock} time."
        ),
        f"Options: {' '.join(f'{name} {value}' for name, value in result.options.items())}",
        *result.assumptions,
    ]


@app.command()
def workloads(as_json: AsJson = False) -> None:
    """List the workloads and the guarantee that each one checks.

    \b
    Example:
        comity workbench workloads
    """
    promises = {name: workload.promise for name, workload in WORKLOADS.items()}
    lines = (f"{name:17}{promise}" for name, promise in promises.items())
    typer.echo(json.dumps(promises) if as_json else "\n".join(lines))
