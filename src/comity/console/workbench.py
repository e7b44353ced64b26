"""`comity workbench`: programs in any language, under faults."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any

import typer

from comity import workbench
from comity.console import exits
from comity.console.options import AsJson, among
from comity.console.port import fail
from comity.workbench import WORKLOADS, Settings, Unusable
from comity.workbench.report import PAGE
from comity.workbench.settings import CLOCKS, DISTRIBUTIONS, FAULTS
from comity.workbench.topologies import TOPOLOGIES

app = typer.Typer(add_completion=False)

DEFAULT = Settings()


def _choice(words: str, names: Collection[str]) -> Any:
    return typer.Option(help=f"{words}: {', '.join(names)}.", autocompletion=among(*names))


@app.command()
def run(
    context: typer.Context,
    program: Annotated[
        list[str],
        typer.Argument(help="A .py, .js, .rb or .go file, or any executable; after -- its arguments."),
    ],
    workload: Annotated[str, _choice("What clients ask", WORKLOADS)],
    nodes: Annotated[int, typer.Option(help="How many processes of it run.")] = DEFAULT.nodes,
    clients: Annotated[int, typer.Option(help="How many clients ask; 0 for two a node.")] = DEFAULT.clients,
    seconds: Annotated[float, typer.Option(help="How long they ask.")] = DEFAULT.seconds,
    rate: Annotated[float, typer.Option(help="Requests a second, of all clients.")] = DEFAULT.rate,
    seed: Annotated[int, typer.Option(help="Chooses faults, delays, losses and requests.")] = DEFAULT.seed,
    clock: Annotated[
        str,
        _choice("A run repeats exactly only by the virtual clock, whose ticks a program must answer", CLOCKS),
    ] = DEFAULT.clock,
    topology: Annotated[str, _choice("The neighbours that broadcast names", TOPOLOGIES)] = DEFAULT.topology,
    latency_ms: Annotated[
        float, typer.Option(help="The mean delay of a message to another node or a service.")
    ] = DEFAULT.latency_ms,
    distribution: Annotated[str, _choice("How delays vary", DISTRIBUTIONS)] = DEFAULT.distribution,
    loss: Annotated[
        float, typer.Option(help="The share of messages between nodes that is lost.")
    ] = DEFAULT.loss,
    faults: Annotated[str, _choice("Some of these, comma separated", FAULTS)] = "none",
    fault_seconds: Annotated[
        float, typer.Option(help="About how long a fault lasts, and the calm before it.")
    ] = DEFAULT.fault_seconds,
    timeout_seconds: Annotated[
        float, typer.Option(help="How long a client waits.")
    ] = DEFAULT.timeout_seconds,
    settle_seconds: Annotated[
        float, typer.Option(help="How long nodes have to agree before final reads.")
    ] = DEFAULT.settle_seconds,
    start_seconds: Annotated[
        float, typer.Option(help="How long a node may take to answer init, or a tick.")
    ] = DEFAULT.start_seconds,
    model: Annotated[
        str, typer.Option(help="Of lin-kv and transactions, a weaker consistency model to judge by.")
    ] = "",
    availability: Annotated[
        float, typer.Option(help="The share of requests that must succeed.")
    ] = DEFAULT.availability,
    folder: Annotated[
        Path | None, typer.Option(help="For the report; by default a new one in results/workbench.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run a program as a cluster, and judge it.

    The program speaks Maelstrom's protocol on standard input and output. Ends with 1 where it broke the
    promise or misbehaved, 3 where that is undecided, and 4 where a type of request never succeeded.
    """
    chosen = {name: value for name, value in context.params.items() if name in Settings.__struct_fields__}
    chosen["faults"] = tuple(kind for kind in faults.replace(",", " ").split() if kind != "none")
    folder = folder or Path(
        "results", "workbench", f"{workload}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    )
    try:
        result = workbench.run(program, workload, Settings(**chosen), folder=folder)
    except (Unusable, OSError) as error:
        fail("workbench run", str(error), exits.UNUSABLE)
    if as_json:
        typer.echo(json.dumps({**result.to_json(), "report": str(folder / PAGE)}))
    else:
        counts, figures = result.history.outcomes(), result.figures
        typer.echo(
            f"{result.status}: {result.explanation}\n"
            f"{counts['ok']:,} requests succeeded, {counts['fail']:,} were refused, "
            f"{counts['info']:,} are unknown; "
            f"{figures['messages']:,} messages in {figures['seconds']:.1f} s by the {clock} clock.\n"
            f"Report: {folder / PAGE}"
        )
    raise typer.Exit(result.exit_status)


@app.command()
def workloads(as_json: AsJson = False) -> None:
    """List the workloads, and what each promises."""
    promises = {name: workload.promise for name, workload in WORKLOADS.items()}
    lines = (f"{name:17}{promise}" for name, promise in promises.items())
    typer.echo(json.dumps(promises) if as_json else "\n".join(lines))
