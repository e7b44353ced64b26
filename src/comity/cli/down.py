"""`comity down`: stop a cluster that `comity up` started."""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.ops.local.data_dir import LOCK, node_directories, supervisor_pid
from comity.server.disk.datadir import lock_holder
from comity.system.polling import attempts

TIMEOUT_S = 30.0
"""How long to wait for shutdown. `comity up` kills unresponsive nodes well before this."""


def down(
    data: Annotated[Path, typer.Option(help="The data directory that was passed to `comity up`.")] = Path(
        "comity-data"
    ),
) -> None:
    """Stop the cluster that `comity up` started and wait for its nodes to exit. The data is kept.

    \b
    Example:
      comity down
      comity down --data ./cluster
    """
    if not os.path.exists(data / LOCK):
        fail("down", f"found no `comity up` cluster in {data}; pass its directory with --data", 1)
    if not os.access(data / LOCK, os.W_OK):
        fail("down", f"the cluster in {data} belongs to another user; run this command as that user", 1)
    if process := supervisor_pid(data):
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)
        if all(supervisor_pid(data) == process for _ in attempts(TIMEOUT_S, 0.02)):
            fail(
                "down",
                f"the cluster did not stop within {TIMEOUT_S:g} s; `kill -9 {process}` stops it "
                "without losing acknowledged writes",
                1,
            )
    typer.echo(f"stopped; the data remains in {data}" if process else f"no `comity up` is running in {data}")
    for place, directory in node_directories(data).items():
        if other := lock_holder(str(directory)):
            typer.echo(f"node {place} was started separately and is still running as process {other}")
