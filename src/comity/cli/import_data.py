"""`comity import`: copy keys from a running server or a file, and report the result."""

from __future__ import annotations

import json
import re
import sqlite3
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.cli.errors import fail
from comity.cli.import_report import has_all_arrived, problem_lines, report_fields
from comity.cli.options import AsJson, Url
from comity.cli.partial_import import noting_partial_import
from comity.cli.progress import pluralize
from comity.formats.errors import FormatError
from comity.ops.errors import CommandError
from comity.ops.redis_connection import database_in
from comity.ops.transfer.report import ImportReport
from comity.security.redaction import redact_url
from comity.system.signals import exit_on_termination

if TYPE_CHECKING:
    from comity.ops.transfer.servers import SourceServers
    from comity.ops.transfer.target import Target

BACKUP_SCHEMES = ("file://", "s3://", "gs://", "az://")


def import_(
    source: Annotated[
        str,
        typer.Argument(
            metavar="redis://HOST:PORT|FILE",
            help="The URL of a server, a sentinel or a cluster node, or the path of an RDB or AOF file. "
            "With --follow, also the URL of a backup.",
        ),
    ],
    url: Url = "",
    match: Annotated[str, typer.Option(help="Import only keys that match this glob pattern.")] = "*",
    passes: Annotated[int, typer.Option(min=1, help="Maximum number of passes over a running source.")] = 10,
    database: Annotated[
        int | None, typer.Option(min=0, help="Import only this database, into the one that --url names.")
    ] = None,
    as_json: AsJson = False,
    all_databases: Annotated[
        bool,
        typer.Option("--all-databases", help="Import every database, even if the source's URL ends in /0."),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the keys that cannot be imported, and write nothing.")
    ] = False,
    master: Annotated[str, typer.Option(help="The master to import, if the sentinel monitors several.")] = "",
    url_master: Annotated[str, typer.Option(help="Like --master, for a sentinel in --url.")] = "",
    follow: Annotated[bool, typer.Option("--follow", help="Keep following until `comity cutover`.")] = False,
    replace_all: Annotated[
        bool, typer.Option("--replace-all", help="Let --follow delete the destination's other keys.")
    ] = False,
    standby: Annotated[
        bool, typer.Option("--standby", help="With --follow, reject all other writers.")
    ] = False,
    primary: Annotated[
        str, typer.Option(metavar="URL", help="When following a backup, the cluster that makes it.")
    ] = "",
    encryption_key: Annotated[
        str, typer.Option(metavar="SOURCE", help="When following a backup, its encryption key.")
    ] = "",
) -> None:
    """Import keys from a running Redis, Valkey or comity deployment, or from a file.

    Copies all databases, TTLs, functions and a server's search indexes, and replaces existing keys. Without
    --follow, it repeats until no key has changed, up to --passes times, and may temporarily set
    notify-keyspace-events there. Finally it reads back a sample of up to 1,000 keys.

    Exit code 0: everything arrived. 1: keys were rejected, differ, or were still changing, or a database
    was left out although you selected none. 2: a server is unreachable, or the file cannot be read.

    \b
    Example:
      comity import redis://old-host:6379 --url redis://127.0.0.1:7001 --follow
      comity import redis://sentinel-host:26379 --master mymaster --dry-run
      comity import dump.rdb --match 'session:*'
    """
    import redis

    from comity.ops.transfer.destination import open_target
    from comity.ops.transfer.servers import SourceServers, reachable_options

    began, servers = time.monotonic(), None
    is_backup = source.startswith(BACKUP_SCHEMES)
    mistakes = {
        "--replace-all and --standby need --follow": (replace_all or standby) and not follow,
        "--primary and --encryption-key need the URL of a backup": (primary or encryption_key)
        and not is_backup,
        "to read a backup, pass --follow or use `comity restore`": is_backup and not follow,
        "--follow needs the URL of a running server or of a backup": follow and "://" not in source,
        "--dry-run and --follow cannot be combined": follow and dry_run,
    }
    if mistake := next(filter(mistakes.get, mistakes), ""):
        fail("import", mistake, 2)
    try:
        if "://" in source and not is_backup:
            options = reachable_options(source)
            database = options.get("db", database)
            servers = SourceServers(options, master)
            try:
                servers.discover()
            except redis.AuthenticationError as error:
                raise CommandError(f"the source rejected the login: {error}", 2) from None
        elif not is_backup:
            _require_file(source)
        databases = _selected_databases(database, database_in(url), all_databases)
        if follow:
            from comity.cli.follow import follow_until_finished
            from comity.ops.follow.choice import FollowOptions

            selection = source, url, match, database, databases, master, url_master
            wanted = FollowOptions(*selection, encryption_key, primary, replace_all, standby)
            raise typer.Exit(0 if follow_until_finished(wanted, servers, as_json) else 1)
        pattern = match.encode(errors="surrogateescape")
        target = open_target(url, master=url_master, match=pattern, databases=databases, dry_run=dry_run)
        with exit_on_termination(), closing(target), noting_partial_import(target):
            if servers is None:
                _copy_file(Path(source), target)
            else:
                _copy_live(servers, target, passes, quiet=as_json or dry_run)
            target.verify()
            _print_report(target.report, time.monotonic() - began, as_json, dry_run)
            is_complete = has_all_arrived(target.report, database)
    except CommandError as error:
        fail("import", str(error), error.exit_code)
    except (redis.RedisError, ValueError, OSError, FormatError, sqlite3.Error) as error:
        fail("import", f"{redact_url(source)}: {error}" if isinstance(error, FormatError) else str(error), 2)
    finally:
        if servers is not None:
            servers.close()
    if not is_complete:
        raise typer.Exit(1)


def _require_file(source: str) -> None:
    """Raise `ValueError` if the source does not exist. Suggest a URL if it looks like an address."""
    if Path(source).exists():
        return
    message = f"there is no file {redact_url(source)!r}"
    if re.fullmatch("[0-9]{1,5}", source):
        message += f"; for a running server, use redis://127.0.0.1:{source}"
    elif re.fullmatch(r"(.*@)?(localhost|[0-9.]{7,15}|[^/]+:[0-9]+)(/[0-9]*)?(\?.*)?", source):
        message += f"; for a running server, use {redact_url(f'redis://{source}')}"
    raise ValueError(message)


def _selected_databases(source: int | None, target: int, all_databases: bool) -> dict[int, int] | None:
    """Map the source's database to the destination's, or return None to import all with their numbers."""
    if all_databases and (source or target):
        raise ValueError("--all-databases cannot be combined with --database or a database in a URL")
    return None if all_databases or (source is None and not target) else {source or 0: target}


def _progress_bar() -> Any:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn()
    return Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty())


def _copy_file(path: Path, target: Target) -> None:
    from comity.ops.importer.file_source import import_file

    with _progress_bar() as progress:
        task = progress.add_task("importing", total=None if path.is_dir() else path.stat().st_size)
        import_file(path, target, partial(progress.advance, task))


def _copy_live(servers: SourceServers, target: Target, passes: int, quiet: bool) -> None:
    from comity.ops.importer.live_source import LiveImport

    with _progress_bar() as progress:
        task, keys_read = progress.add_task("importing", total=None), 0

        def advance(count: int) -> None:
            nonlocal keys_read
            keys_read += count
            progress.update(task, description=f"{keys_read:,} keys read")

        for number, changes in enumerate(LiveImport(servers, target, advance).passes(passes), 1):
            keys_read = 0
            if not quiet:
                typer.echo(f"pass {number}: {changes:,} keys copied, updated or deleted")


def _print_report(report: ImportReport, seconds: float, as_json: bool, dry_run: bool) -> None:
    if as_json:
        typer.echo(json.dumps(report_fields(report, seconds, dry_run)))
    elif dry_run:
        typer.echo(f"would import {pluralize(report.keys, 'key')}; nothing was written")
    else:
        typer.echo(f"imported {pluralize(report.keys, 'key')} in {seconds:.0f} s")
    for line in problem_lines(report):
        typer.echo(line, err=True)
