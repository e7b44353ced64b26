"""`comity import`: copy keys from a Redis server or an RDB file, and report the result."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import typer

from comity.cli.errors import fail
from comity.cli.options import AsJson, Url
from comity.formats.errors import FormatError
from comity.ops.importer.live_source import SAMPLE_KEYS, ChangeTracker, LiveImport, databases_with_keys
from comity.ops.importer.rdb_source import RdbImport
from comity.ops.importer.target import WORKERS, Target
from comity.ops.login import current
from comity.ops.redis_connection import database_in, resolve_url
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
    all_databases: Annotated[
        bool, typer.Option("--all-databases", help="Import every database, each into the same number.")
    ] = False,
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
      comity import dump.rdb --all-databases
    """
    import redis

    began = time.monotonic()
    try:
        job = _ImportJob(source, url, match, passes, as_json, all_databases)
        if "://" in source:
            database = int(redis.connection.parse_url(source).get("db", 0))  # type: ignore[no-untyped-call]
        if all_databases and (database or database_in(url)):
            raise ValueError("--all-databases keeps every number, so name no database in --database or a URL")
        others = sorted(job.copy(database, database_in(url)))
        for number in others if all_databases else ():
            job.copy(number, number)
        if others and not all_databases:
            typer.echo(
                f"skipped the keys in other databases ({', '.join(map(str, others))}); "
                "pass --all-databases to import them too",
                err=True,
            )
    except (redis.RedisError, ValueError, OSError, FormatError) as error:
        fail("import", f"{redact_url(source)}: {error}" if isinstance(error, FormatError) else str(error), 2)
    keys, rejected, different, changed = job.keys, job.rejected, job.different, job.changed
    seconds = time.monotonic() - began
    if as_json:
        lost = {"refused": len(rejected), "different": len(different), "changing": changed}
        typer.echo(json.dumps({"keys": keys, "seconds": round(seconds, 1), **lost}))
    else:
        typer.echo(f"imported {keys:,} keys in {seconds:.0f} s")
    for key, reason in islice(rejected, MAX_SHOWN_KEYS):
        typer.echo(f"rejected: {key.decode('utf-8', 'backslashreplace')}: {reason}", err=True)
    if len(rejected) > MAX_SHOWN_KEYS:
        typer.echo(f"and {len(rejected) - MAX_SHOWN_KEYS:,} more were rejected", err=True)
    for key in different:
        typer.echo(f"differs from the source: {key.decode('utf-8', 'backslashreplace')}", err=True)
    if changed:
        typer.echo(
            f"{changed:,} keys changed during the last pass; stop the writers and run the import again",
            err=True,
        )
    if rejected or different or changed:
        raise typer.Exit(1)


@dataclass
class _ImportJob:
    """Imports databases one by one, and adds up the results."""

    source: str
    url: str
    match: str
    passes: int
    quiet: bool
    all_databases: bool
    keys: int = 0
    changed: int = 0
    rejected: list[tuple[bytes, str]] = field(default_factory=list)
    different: list[bytes] = field(default_factory=list)

    def copy(self, database: int, target_database: int) -> set[int]:
        """Import one database. Return the numbers of the source's other databases that have keys."""
        import redis
        from redis.retry import Retry

        from comity.client.adapter import with_defaults

        host, _, port = resolve_url(self.url)[0].rpartition(":")
        where = {"host": host.strip("[]"), "port": int(port), "db": target_database}
        options = with_defaults({**where, **current().for_redis}, Retry)
        target = Target([redis.Redis(**options) for _ in range(WORKERS)])
        others = (
            self._copy_live(database, target) if "://" in self.source else self._copy_rdb(database, target)
        )
        self.rejected += target.rejected.items()
        return others

    def _copy_live(self, database: int, target: Target) -> set[int]:
        import redis

        server = redis.Redis.from_url(self.source)
        server.connection_pool.connection_kwargs["db"] = database
        copy = LiveImport(server, target, self.match)
        copy.prepare()
        changed = _passes(copy, self.passes, self.quiet)
        if not changed and not self.quiet:
            typer.echo(f"comparing {min(SAMPLE_KEYS, len(copy.copied)):,} keys")
        self.keys += len(copy.copied)
        self.changed += changed
        self.different += [] if changed else copy.differences()
        try:
            return databases_with_keys(server) - {database}
        except redis.ResponseError:
            if self.all_databases:
                raise
            return set()  # The source does not permit INFO, which only the warning needs.

    def _copy_rdb(self, database: int, target: Target) -> set[int]:
        file = RdbImport(Path(self.source), target, self.match, database)
        _copy_file(file)
        self.keys += file.imported_keys
        self.different += file.differences()
        return file.other_databases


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
