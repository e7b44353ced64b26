"""`comity demo`: show a failover and verify that no write is lost."""

import json
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from comity.chaos import exit_codes
from comity.chaos.cluster import Cluster, NotConverged
from comity.cli.options import AsJson
from comity.learn.demo import Demo, to_svg
from comity.ops.processes import ProcessFailed


def demo(
    keep: Annotated[bool, typer.Option(help="Keep the nodes' data and logs, and print their path.")] = False,
    history: Annotated[Path | None, typer.Option(help="Also write the history to this file.")] = None,
    picture: Annotated[Path | None, typer.Option(help="Also save the output as an SVG image.")] = None,
    as_json: AsJson = False,
    plant_violation: Annotated[
        bool,
        typer.Option(
            hidden=True,
            help="Delete an acknowledged key without recording it; the demo must detect this and exit 1.",
        ),
    ] = False,
) -> None:
    """Run a short failover demo and check that no write is lost.

    Starts three local nodes and eight Redis clients, kills one leader and pauses the next, then checks
    the history. Takes about 20 seconds.

    Exit codes: 0 no write was lost and the history is linearizable; 1 violation; 3 unknown; 4 no write was
    acknowledged; 70 the cluster did not start.

    \b
    Example:
        comity demo --history demo.jsonl
    """
    console = Console(stderr=as_json, highlight=False, soft_wrap=True, record=picture is not None)
    try:
        with Cluster(3) as cluster:
            cluster.keep = keep
            judgement = Demo(cluster, console, history, plant_violation).run()
            status = judgement.exit_status
            cluster.keep = keep or status != 0
            if cluster.keep:
                console.print(f"\nNode data and logs: {cluster.directory}")
        if as_json:
            typer.echo(json.dumps(judgement.to_json(), indent=2))
        if picture is not None:
            picture.parent.mkdir(parents=True, exist_ok=True)
            picture.write_text(to_svg(console), encoding="utf-8")
    except (NotConverged, ProcessFailed, TimeoutError) as error:
        typer.echo(f"comity demo: {error}", err=True)
        raise typer.Exit(exit_codes.CRASHED) from None
    except KeyboardInterrupt:
        typer.echo("comity demo: interrupted; all processes that it started have been stopped", err=True)
        raise typer.Exit(exit_codes.INTERRUPTED) from None
    raise typer.Exit(status)
