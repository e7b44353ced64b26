"""`comity kill`: the end of a node without warning, for whoever wants to see what the others do."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Annotated

import typer

from comity.console.local_data import number_at, places_in
from comity.console.port import fail
from comity.server.datadir import user_of


def kill(
    node: Annotated[int, typer.Argument(min=1, help="The node's number.")],
    data: Annotated[Path, typer.Option(help="The --data of `comity up`.")] = Path("comity-data"),
) -> None:
    """End a node of this machine with SIGKILL, as a crash would.

    `comity up` starts it again after a moment, unless it was told --no-restart.
    """
    place = next((place for place in places_in(data) if number_at(data, place) == node), node)
    process = user_of(str(data / f"node-{place}"))
    if not process:
        fail("kill", f"nothing runs on {data}/node-{node} now; name the --data of your comity up", 1)
    os.kill(process, signal.SIGKILL)
    typer.echo(f"killed: node {node}, process {process}")
