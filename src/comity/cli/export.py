"""`comity export`: write all data to an RDB file."""

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from comity.backup.errors import format_time
from comity.cli.errors import exit_on_error, fail
from comity.cli.options import AsJson, Url
from comity.cli.progress import pluralize
from comity.ops.export.to_file import export_to_file
from comity.store.rdb.flavors import Flavor
from comity.system.signals import exit_on_termination

VALKEY_FIELD_TTLS = "needs Valkey 9 or later; for Redis, export again with --flavor redis"
REDIS_FIELD_TTLS = "needs Redis 7.4 or later; for Valkey, export again with --flavor valkey"


def export(
    file: Annotated[str, typer.Argument(metavar="FILE", help="The file to write, or - for standard output.")],
    url: Url = "",
    flavor: Annotated[
        Flavor,
        typer.Option(
            case_sensitive=False,
            help="The server that will load the file. Use old-redis before Redis 8.8, "
            "and old-valkey before Valkey 9.1.",
        ),
    ] = Flavor.VALKEY,
    scratch: Annotated[
        Path | None,
        typer.Option(help="Directory for temporary files.", show_default="FILE's directory, or TMPDIR for -"),
    ] = None,
    skip_external: Annotated[
        bool,
        typer.Option("--skip-external", help="Leave out keyspaces in external backends instead of failing."),
    ] = False,
    drop_siblings: Annotated[
        bool, typer.Option("--drop-siblings", help="Export only the newest of a key's concurrent values.")
    ] = False,
    partial: Annotated[
        bool, typer.Option("--partial", help="Go ahead although an unreachable replica may have more writes.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Export a snapshot of all databases, keyspaces and functions as an RDB file for Redis or Valkey.

    The cluster keeps serving. FILE is replaced atomically, and is not encrypted. It is gzipped if its name
    ends in .gz.

    \b
    Example:
      comity export dump.rdb
      comity export dump.rdb --flavor redis --url redis://10.0.0.1:7001
    """
    path = None if file == "-" else Path(file)
    if path is None and sys.stdout.isatty():
        fail("export", "an RDB file is binary; redirect standard output, or name a file", 2)
    choices = {"--skip-external": skip_external, "--drop-siblings": drop_siblings, "--partial": partial}
    with exit_on_termination(), exit_on_error("export"):
        result = export_to_file(url, path, flavor, scratch, list(filter(choices.get, choices)))
    total = sum(result.keys_by_database.values())
    lines = [f"exported {pluralize(total, 'key')} as of {format_time(result.at_ms)} UTC"]
    for number, keys in result.keys_by_database.items():
        lines.append(f"  database {number}: {pluralize(keys, 'key')}")
    if result.libraries:
        lines.append(f"  function libraries: {result.libraries}")
    if result.has_field_ttls:
        note = VALKEY_FIELD_TTLS if flavor.is_valkey else REDIS_FIELD_TTLS
        lines.append(f"the file has hash field TTLs, so it {note}")
    typer.echo(json.dumps(result._asdict()) if as_json else "\n".join(lines), err=path is None)
    for warning in result.warnings:
        typer.echo(f"warning: {warning}", err=True)
