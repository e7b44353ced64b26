"""`comity rebuild`: replace a damaged node with a copy from the other replicas."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import exit_on_error
from comity.cli.options import Url
from comity.cli.value_options import duration_option
from comity.ops.rebuild.procedure import rebuild_node


def rebuild(
    node: Annotated[int, typer.Argument(min=1, help="Node ID, as in the node's configuration.")],
    data: Annotated[Path, typer.Option(help="Data directory of the node, or of `comity up`.")] = Path(
        "comity-data"
    ),
    url: Url = "",
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Rebuild even if the node is healthy or all cluster addresses have changed."
        ),
    ] = False,
    seconds: Annotated[
        int, duration_option("Seconds to wait for the node to catch up.", least=0, whole=True)
    ] = 3600,
) -> None:
    """Rebuild a node with lost or corrupt data from the other replicas.

    Run this on the node's machine. The node keeps its configuration and addresses and gets a new node ID.
    Its damaged files are kept. The command changes nothing if a keyspace would lose its quorum. If it is
    interrupted, run it again.

    \b
    Example:
        comity rebuild 3 --data /var/lib/comity
    """
    with exit_on_error("rebuild"):
        rebuild_node(node, data, url, force=force, timeout_s=seconds, report=typer.echo)
