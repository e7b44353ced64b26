"""`comity import`: copy keys from a running server or a file, and report the result."""

from __future__ import annotations

import json
import re
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.cli.errors import fail
from comity.cli.import_etcd import ETCD_SCHEMES, import_from_etcd
from comity.cli.import_report import has_all_arrived, left_behind_lines, problem_lines, report_fields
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
    from comity.ops.importer.guard import Guard
    from comity.ops.transfer.servers import SourceServers
    from comity.ops.transfer.target import Target

BACKUP_SCHEMES = ("file://", "s3://", "gs://", "az://")

Unencrypted = Annotated[
    bool, typer.Option("--unencrypted", help="Copy encrypted data to a cluster that stores clear text.")
]
WithoutPasswords = Annotated[
    bool,
    typer.Option("--without-passwords", help="Copy protected data to a cluster that needs no login."),
]
DropSiblings = Annotated[
    bool, typer.Option("--drop-siblings", help="Copy only the newest of a key's concurrent values.")
]
SkipExternal = Annotated[
    bool, typer.Option("--skip-external", help="Let --follow leave out keyspaces in external backends.")
]
Source = Annotated[
    str,
    typer.Argument(
        metavar="redis://HOST:PORT|FILE",
        envvar="COMITY_SOURCE",
        help="The URL of a server, a sentinel or a cluster node, or the path of an RDB or AOF file. "
        "With --follow, also the URL of a backup. For etcd, etcd://[USER@]HOST:PORT or etcds://, with "
        "ETCDCTL_PASSWORD, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY.",
    ),
]
EtcdKeyspace = Annotated[
    str, typer.Option(help="For an etcd, the keyspace that `comity etcd` serves.", show_default="etcd")
]
EtcdRequestBytes = Annotated[
    int,
    typer.Option(
        metavar="BYTES", help="For an etcd, the limit that its fronts will have.", show_default="1572864"
    ),
]
CountAsReplica = Annotated[
    bool,
    typer.Option("--count-as-replica", help="Let --follow count for the source's min-replicas-to-write."),
]
AllDatabases = Annotated[
    bool,
    typer.Option("--all-databases", help="Import every database, even if the source's URL ends in /0."),
]


def import_(
    source: Source,
    url: Url = "",
    match: Annotated[str, typer.Option(help="Import only keys that match this glob pattern.")] = "*",
    passes: Annotated[int, typer.Option(min=1, help="Maximum number of passes over a running source.")] = 10,
    database: Annotated[
        int | None, typer.Option(min=0, help="Import only this database, into the one that --url names.")
    ] = None,
    as_json: AsJson = False,
    all_databases: AllDatabases = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the keys that cannot be imported, and write nothing.")
    ] = False,
    master: Annotated[str, typer.Option(help="The master to import, if the sentinel monitors several.")] = "",
    url_master: Annotated[str, typer.Option(help="Like --master, for a sentinel in --url.")] = "",
    follow: Annotated[bool, typer.Option("--follow", help="Keep following until `comity cutover`.")] = False,
    replace_all: Annotated[
        bool, typer.Option("--replace-all", help="Let --follow delete the destination's other keys.")
    ] = False,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace the destination's data, even if it is newer.")
    ] = False,
    count_as_replica: CountAsReplica = False,
    standby: Annotated[
        bool, typer.Option("--standby", help="With --follow, reject all other writers.")
    ] = False,
    primary: Annotated[
        str, typer.Option(metavar="URL", help="When following a backup, the cluster that makes it.")
    ] = "",
    encryption_key: Annotated[
        str, typer.Option(metavar="SOURCE", help="When following a backup, its encryption key.")
    ] = "",
    unencrypted: Unencrypted = False,
    without_passwords: WithoutPasswords = False,
    drop_siblings: DropSiblings = False,
    skip_external: SkipExternal = False,
    keyspace: EtcdKeyspace = "",
    max_request_bytes: EtcdRequestBytes = 0,
) -> None:
    """Import keys from a running Redis, Valkey, etcd or comity deployment, or from a file.

    Copies all databases, TTLs, functions and a server's search indexes, and names the users and settings
    that it leaves behind. Without --follow, it repeats until no key has changed, up to --passes times, and
    may temporarily set notify-keyspace-events there. Finally it reads back a sample of up to 1,000 keys.

    Exit code 0: everything arrived. 1: data was rejected, differs, or was still changing. 2: the import
    could undo writes or would lack data or protection, a server is unreachable, or the file is unreadable.

    \b
    Example:
      comity import redis://old-host:6379 --url redis://127.0.0.1:7001 --follow
      comity import redis://sentinel-host:26379 --master mymaster --dry-run
      comity import etcd://old-host:2379
      comity import dump.rdb --match 'session:*'
    """
    is_backup, is_etcd = source.startswith(BACKUP_SCHEMES), source.startswith(ETCD_SCHEMES)
    selects = match != "*" or database is not None or all_databases or master or url_master
    mistakes = {
        "an etcd is imported whole and once: remove --follow and the options that select keys or masters": (
            is_etcd and (follow or selects)
        ),
        "--keyspace needs the URL of an etcd": keyspace and not is_etcd,
        "--max-request-bytes needs the URL of an etcd": max_request_bytes and not is_etcd,
        "for an etcd, write etcd:// or etcds:// instead": source.startswith(("http://", "https://")),
        "--replace-all and --standby need --follow": (replace_all or standby) and not follow,
        "--skip-external needs --follow": skip_external and not follow,
        "--count-as-replica needs --follow": count_as_replica and not follow,
        "--overwrite and --follow cannot be combined; use --replace-all": overwrite and follow,
        "--primary and --encryption-key need the URL of a backup": (primary or encryption_key)
        and not is_backup,
        "to read a backup, pass --follow or use `comity restore`": is_backup and not follow,
        "--follow needs the URL of a running server or of a backup": follow and "://" not in source,
        "--dry-run and --follow cannot be combined": follow and dry_run,
    }
    if mistake := next(filter(mistakes.get, mistakes), ""):
        fail("import", mistake, 2)
    if is_etcd:
        with _exit_on_failure(source):
            return import_from_etcd(source, url, keyspace, max_request_bytes, overwrite, dry_run, as_json)
    choices = {"--unencrypted": unencrypted, "--without-passwords": without_passwords}
    choices |= {"--drop-siblings": drop_siblings, "--skip-external": skip_external}
    accepted = tuple(filter(choices.get, choices))
    with _exit_on_failure(source), _opened(source, master) as servers:
        database, databases = _selection(source, servers, database, database_in(url), all_databases)
        if follow:
            from comity.cli.follow import follow_until_finished
            from comity.ops.follow.choice import FollowOptions

            selection = source, url, match, database, databases, master, url_master
            wanted = FollowOptions(
                *selection, encryption_key, primary, replace_all, standby, accepted, count_as_replica
            )
            raise typer.Exit(0 if follow_until_finished(wanted, servers, as_json) else 1)
        from comity.ops.transfer import shortfalls
        from comity.ops.transfer.destination import open_target

        began, pattern = time.monotonic(), match.encode(errors="surrogateescape")
        target = open_target(url, master=url_master, match=pattern, databases=databases, dry_run=dry_run)
        with exit_on_termination(), closing(target), noting_partial_import(target):
            if servers and servers.is_comity:
                shortfalls.require_accepted(shortfalls.of_running_source(servers, target, url), accepted)
            is_chosen = database is not None or databases is None
            _copy(servers or Path(source), target, overwrite, is_chosen, passes, quiet=as_json or dry_run)
            _print_report(target.report, time.monotonic() - began, as_json, dry_run)
            is_complete = has_all_arrived(target.report, database)
    if not is_complete:
        raise typer.Exit(1)
    return None


@contextmanager
def _exit_on_failure(source: str) -> Iterator[None]:
    import redis

    try:
        yield
    except CommandError as error:
        fail("import", str(error), error.exit_code)
    except (redis.RedisError, ValueError, OSError, FormatError, sqlite3.Error) as error:
        fail("import", f"{redact_url(source)}: {error}" if isinstance(error, FormatError) else str(error), 2)


@contextmanager
def _opened(source: str, master: str) -> Iterator[SourceServers | None]:
    """Yield the source's servers, or None for a file or a backup."""
    import redis

    from comity.ops.transfer.servers import SourceServers, reachable_options

    if "://" not in source:
        _require_file(source)
    if "://" not in source or source.startswith(BACKUP_SCHEMES):
        yield None
        return
    with closing(SourceServers(reachable_options(source), master)) as servers:
        try:
            servers.discover()
        except redis.AuthenticationError as error:
            raise CommandError(f"the source rejected the login: {error}", 2) from None
        yield servers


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


def _selection(
    source: str, servers: SourceServers | None, chosen: int | None, target: int, all_databases: bool
) -> tuple[int | None, dict[int, int] | None]:
    """Return the source's database that the operator chose, if any, and a map to the destination's, or None
    to import all with their numbers. Many URLs end in /0 by habit, so that is no choice against the others.
    """
    from comity.ops.importer.guard import require_all_databases
    from comity.ops.transfer.servers import source_options

    in_url = source_options(source).get("db") if servers else None
    if in_url and chosen not in (None, in_url):
        raise ValueError(f"the source's URL names database {in_url}, but --database names {chosen}")
    chosen = in_url or chosen
    if all_databases and (chosen or target):
        raise ValueError("--all-databases cannot be combined with --database or a database in a URL")
    if all_databases or (chosen is None and in_url is None and not target):
        return None, None
    if servers and chosen is None:
        require_all_databases({*servers.databases()} - {0}, servers.unlisted_databases)
    return chosen, {chosen or 0: target}


def _copy(
    source: SourceServers | Path, target: Target, overwrites: bool, is_chosen: bool, passes: int, quiet: bool
) -> None:
    """Check that the import is harmless, copy the data, and verify it."""
    from comity.ops.follow.cutover_record import cutover_objection
    from comity.ops.importer.comity_source import select_stores
    from comity.ops.importer.guard import Guard
    from comity.ops.importer.left_behind import Setup

    objection = "" if overwrites else cutover_objection(target)
    guard = Guard(target, overwrites=overwrites, is_selection_chosen=is_chosen, objection=objection)
    if isinstance(source, Path):
        _copy_file(source, target, guard)
    else:
        setup = Setup.of(source.connection(source.masters[0]).call)
        stores = select_stores(source, target)
        _copy_live(source, target, guard, passes, quiet)
        target.report.left_behind = [*stores, *setup.missing_from(partial(target.call, 0))]
    target.verify()
    guard.record.finish()


def _progress_bar() -> Any:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn()
    return Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty())


def _copy_file(path: Path, target: Target, guard: Guard) -> None:
    from comity.ops.importer.file_source import import_file

    with _progress_bar() as progress:
        task = progress.add_task("importing", total=None if path.is_dir() else path.stat().st_size)
        import_file(path, target, partial(progress.advance, task), guard)


def _copy_live(servers: SourceServers, target: Target, guard: Guard, passes: int, quiet: bool) -> None:
    from comity.ops.importer.live_source import LiveImport

    with _progress_bar() as progress:
        task, keys_read = progress.add_task("importing", total=None), 0

        def advance(count: int) -> None:
            nonlocal keys_read
            keys_read += count
            progress.update(task, description=f"{keys_read:,} keys read")

        for number, changes in enumerate(LiveImport(servers, target, advance, guard).passes(passes), 1):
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
    for line in () if as_json else left_behind_lines(report.left_behind):
        typer.echo(line)
    for line in problem_lines(report):
        typer.echo(line, err=True)
