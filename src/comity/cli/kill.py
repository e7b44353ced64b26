"""`comity kill`: crash a node of the local cluster to test failover."""

import os
import signal
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.ops.local.data_dir import current_node_id, node_directories
from comity.server.disk.datadir import lock_holder


def kill(
    node: Annotated[int, typer.Argument(min=1, help="The node ID.")],
    data: Annotated[Path, typer.Option(help="The data directory that was passed to `comity up`.")] = Path(
        "comity-data"
    ),
) -> None:
    """Kill a node of the local cluster with SIGKILL, to simulate a crash.

    `comity up` restarts the node unless it was started with --no-restart.

    \b
    Example:
      comity kill 1
    """
    place = next((place for place in node_directories(data) if current_node_id(data, place) == node), node)
    process = lock_holder(str(data / f"node-{place}"))
    if not process:
        fail(
            "kill",
            f"no node is running in {data}/node-{node}; pass the directory of `comity up` with --data",
            1,
        )
    os.kill(process, signal.SIGKILL)
    typer.echo(f"killed: node {node}, process {process}")
