"""`comity debug bundle`: collect diagnostics for a bug report into one archive."""

import time
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail, warn_of_lost_quorum
from comity.cli.options import Url
from comity.ops.node_status import NoNodeReachableError, query_members, quorum_loss
from comity.ops.support_bundle import collect, write_archive

app = typer.Typer(no_args_is_help=True)


@app.callback()
def debug() -> None:
    """Collect diagnostics for a bug report.

    \b
    Example:
        comity debug bundle
    """


@app.command()
def bundle(
    url: Url = "",
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Output file. Default: comity-TIME.tar.gz.")
    ] = None,
) -> None:
    """Create a support bundle with each node's status, events, metrics, settings and keyspaces.

    The bundle omits keys, values and passwords. Review it before you share it.

    \b
    Example:
        comity debug bundle --output bundle.tar.gz
    """
    try:
        seen = query_members(url)
    except ValueError as error:
        fail("debug bundle", str(error), 2)
    except NoNodeReachableError as error:
        fail("debug bundle", str(error), 1)
    path = output or Path(time.strftime("comity-%Y%m%d-%H%M%S.tar.gz", time.gmtime()))
    files = collect(seen)
    try:
        write_archive(path, files)
    except OSError as error:
        fail("debug bundle", f"cannot write {path}: {error.strerror}", 2)
    away = [str(each.node) for each in seen if each.status is None]
    typer.echo(f"{path}: {len(files)} files" + (f"; could not reach node {', '.join(away)}" if away else ""))
    warn_of_lost_quorum("debug bundle", quorum_loss(seen))
