"""`comity import`: copy keys from a Redis server or an RDB file, and report the result."""

from __future__ import annotations

import json
import time
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import typer

from comity.cli.errors import fail
from comity.cli.options import AsJson, Url
from comity.formats.errors import FormatError
from comity.ops.importer.live_source import SAMPLE_KEYS, ChangeTracker, LiveImport
from comity.ops.importer.rdb_source import RdbImport
from comity.ops.importer.target import WORKERS, Target
from comity.ops.login import current
from comity.ops.redis_connection import resolve_url
from comity.security.redaction import redact_url
from comity.store.glob import matcher

MAX_SHOWN_KEYS = 10
"""The maximum number of rejected keys to print."""


def import_(
    source: Annotated[
        str,
        typer.Argument(
            metavar="redis://HOST:PORT|FILE",
            help="The URL of the source server, or the path of an RDB file.",
        ),
    ],
    url: Url = "",
    match: Annotated[str, typer.Option(help="Import only keys that match this glob pattern.")] = "*",
    passes: Annotated[int, typer.Option(min=1, help="Maximum number of passes over a running source.")] = 10,
    database: Annotated[int, typer.Option(min=0, help="The database to import from an RDB file.")] = 0,
    as_json: AsJson = False,
) -> None:
    """Import keys from a running Redis, Valkey or comity server, or from an RDB file.

    Copies all data types, TTLs and functions, and replaces keys that already exist. A running source can keep
    accepting writes: each pass copies the keys that changed, until a pass finds none. Stop the writers to let
    the import finish. To detect changes, the import temporarily sets notify-keyspace-events on the source, if
    permitted. Finally it compares a sample of up to 1,000 keys.

    Exit code 0: complete. 1: keys were rejected, differ, or were still changing. 2: a server is unreachable,
    or the file cannot be read.

    \b
    Example:
      comity import redis://old-host:6379 --url redis://127.0.0.1:7001
      comity import dump.rdb --match 'session:*'
    """
    import redis
    from redis.retry import Retry

    from comity.client.adapter import with_defaults

    began = time.monotonic()
    try:
        host, _, port = resolve_url(url)[0].rpartition(":")
        options = with_defaults({"host": host.strip("[]"), "port": int(port), **current().for_redis}, Retry)
        target = Target([redis.Redis(**options) for _ in range(WORKERS)])
        changed = 0
        if "://" in source:
            copy = LiveImport(redis.Redis.from_url(source), target, match)
            copy.prepare()
            changed = _passes(copy, passes, as_json)
            if not changed and not as_json:
                typer.echo(f"comparing {min(SAMPLE_KEYS, len(copy.copied)):,} keys")
            keys, different = len(copy.copied), copy.differences() if not changed else []
        else:
            file = RdbImport(Path(source), target, match, database)
            _copy_file(file)
            keys, different = file.imported_keys, file.differences()
            if file.other_database_keys:
                typer.echo(
                    f"skipped {file.other_database_keys:,} keys in other databases; "
                    "select one with --database",
                    err=True,
                )
    except (redis.RedisError, ValueError, OSError, FormatError) as error:
        fail("import", f"{redact_url(source)}: {error}" if isinstance(error, FormatError) else str(error), 2)
    seconds = time.monotonic() - began
    if as_json:
        lost = {"refused": len(target.rejected), "different": len(different), "changing": changed}
        typer.echo(json.dumps({"keys": keys, "seconds": round(seconds, 1), **lost}))
    else:
        typer.echo(f"imported {keys:,} keys in {seconds:.0f} s")
    for key, reason in islice(target.rejected.items(), MAX_SHOWN_KEYS):
        typer.echo(f"rejected: {key.decode('utf-8', 'backslashreplace')}: {reason}", err=True)
    if len(target.rejected) > MAX_SHOWN_KEYS:
        typer.echo(f"and {len(target.rejected) - MAX_SHOWN_KEYS:,} more were rejected", err=True)
    for key in different:
        typer.echo(f"differs from the source: {key.decode('utf-8', 'backslashreplace')}", err=True)
    if changed:
        typer.echo(
            f"{changed:,} keys changed during the last pass; stop the writers and run the import again",
            err=True,
        )
    if target.rejected or different or changed:
        raise typer.Exit(1)


def _progress() -> Any:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn()
    return Progress(*columns, console=Console(stderr=True), transient=True)


def _copy_file(file: RdbImport) -> None:
    """Copy an RDB file, with a progress bar."""
    with _progress() as progress:
        task = progress.add_task(file.path.name, total=file.path.stat().st_size)
        file.copy(lambda size: progress.advance(task, size))


def _passes(copy: LiveImport, max_passes: int, quiet: bool) -> int:
    """Copy in passes until one finds no change or the limit is reached. Return the last pass's
    change count.
    """
    changed, matches = 0, matcher(copy.match.encode())
    with _progress() as progress, ChangeTracker(copy.source) as changes:
        for number in range(1, max_passes + 1):
            dirty = changes.drain() if number > 1 else None
            if dirty is not None:
                dirty = {key for key in dirty if matches(key)}
            total = len(dirty) if dirty is not None else copy.source.dbsize() if copy.match == "*" else None
            task = progress.add_task(f"pass {number}", total=total)

            def advance(count: int, task: Any = task) -> None:
                progress.advance(task, count)

            changed = copy.copy_all(advance) if dirty is None else copy.copy_keys(dirty, advance)
            progress.remove_task(task)
            if not quiet:
                typer.echo(f"pass {number}: {changed:,} keys copied, updated or deleted")
            if not changed:
                break
    return changed
