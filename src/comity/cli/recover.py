"""`comity recover`: create a new cluster from the survivors after a permanent loss of quorum."""

import json
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.backup_options import exit_on_backup_error, progress_bar
from comity.cli.errors import fail
from comity.cli.options import AsJson, ProtocolSources, StaticKeyspaces
from comity.ops.restore.recovery import Recovery
from comity.server.config import ServerConfig


def recover(
    data: Annotated[
        list[Path] | None,
        typer.Option(
            help="Data directory of a stopped surviving node, or of `comity up`. Repeatable.",
            show_default="comity-data",
        ),
    ] = None,
    yes: Annotated[
        bool,
        typer.Option("--yes", help="Confirm that the other nodes are permanently lost, and do not prompt."),
    ] = False,
    encryption_key: Annotated[
        str, typer.Option(metavar="SOURCE", help="The nodes' key for encryption at rest.")
    ] = "",
    keyspaces: StaticKeyspaces = None,
    protocol: ProtocolSources = None,
    as_json: AsJson = False,
) -> None:
    """Recover from permanent loss of quorum by creating a new single-node cluster.

    Acknowledged writes may be lost. The command reports what is at risk and asks for confirmation, then
    converts the first survivor and keeps its old files. Exits with status 1 if you do not confirm.

    \b
    Example:
        comity recover --data comity-data/node-1
    """
    with exit_on_backup_error("recover"), ExitStack() as stack:
        settings = ServerConfig(
            encryption_key=encryption_key, keyspaces=keyspaces or "", protocol=tuple(protocol or ())
        )
        recovery = Recovery(data or [Path("comity-data")], settings, stack, partial(typer.echo, err=True))
        gone = recovery.lost_label
        typer.echo("\n".join([f"Without {gone}:", "", *recovery.table, "", *recovery.notes]), err=as_json)
        question = f"Are {gone} and their disks permanently lost, and do you accept this data loss?"
        agreed = yes or (sys.stdin.isatty() and typer.confirm(question, err=True))
        groups = [each._asdict() for each in recovery.groups]
        report = {"recovered": agreed, "lost_nodes": recovery.lost_nodes, "groups": groups}
        if agreed:
            node, report["keys"], old_files = recovery.apply(progress_bar)
    if as_json:
        typer.echo(json.dumps(report))
    if not agreed:
        fail("recover", f"nothing was done. If {gone} are permanently lost, pass --yes", 1)
    if not as_json:
        typer.echo(
            f"recovered: node {node} is now a single-node cluster. Start it as before, then add "
            f"members.\nThe old files are in {old_files}. Audit record: comity audit show "
            f"{recovery.directory / 'audit'}"
        )
