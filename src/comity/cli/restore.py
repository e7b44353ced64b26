"""`comity restore`: a new cluster from a moment of a back-up, or one keyspace of it beside the live data."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any

import redis
import typer

from comity.backup.archive import GAP_MS, newest
from comity.backup.bootstrap import AT_ONCE, AT_ONCE_BYTES, found
from comity.backup.errors import BackupError, when
from comity.backup.format import WHOLE, Name, RestorePoint
from comity.backup.gaps import restore_notes
from comity.backup.image import Image
from comity.backup.replay import moment_in, replay
from comity.backup.restore_online import definition_of, renamed, with_kept
from comity.cli.backup_options import (
    At,
    Key,
    Place,
    archive_at,
    bar,
    chosen,
    disk_key,
    record_of,
    scratch,
    time_of,
    told,
)
from comity.cli.options import AsJson, Url
from comity.keyspaces.catalogue import KeyspaceError, check_name
from comity.ops.node_status import survey
from comity.ops.redis_connection import ask, connect, fail
from comity.protocols import load
from comity.protocols.engine.contract import ERASED, VALUES, EngineError, Fenced, Space
from comity.server import external as drivers
from comity.server.config import ServerConfig
from comity.server.replacement import sync_directory


def restore(
    place: Place,
    at: At = "",
    data: Annotated[Path | None, typer.Option(help="Create a single-node cluster in DATA/node-1.")] = None,
    keyspace: Annotated[
        str, typer.Option(help="Restore only this keyspace, into the running cluster at --url.")
    ] = "",
    name: Annotated[
        str, typer.Option("--as", help="Name for the restored keyspace. It must not exist yet.")
    ] = "",
    url: Url = "",
    encryption_key: Key = "",
    data_key: Annotated[
        str,
        typer.Option(
            metavar="SOURCE",
            help="Encrypt the restored data at rest with this key. Start the node with it as "
            "--encryption-key.",
        ),
    ] = "",
    cluster: Annotated[
        str, typer.Option(help="Name of the new cluster. Start its nodes with the same --cluster.")
    ] = "comity",
    partial: Annotated[
        bool,
        typer.Option(
            "--partial", help="Accept a partial recovery point, in which some keyspaces are behind."
        ),
    ] = False,
    engines: Annotated[
        bool,
        typer.Option(
            "--engines",
            help="Take over keyspaces stored in external backends. Use only if the old cluster is gone.",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Restore a backup to a point in time, as a new cluster or a new keyspace.

    Uses the latest recovery point at or before --at. Never overwrites existing data.

    \b
    Example:
        comity restore file:///var/backups/comity --at "2026-12-17 10:31:05" --data restored
        comity restore file:///var/backups/comity --keyspace orders --as orders_restored
    """
    if bool(keyspace) != bool(name) or (data is None) != bool(keyspace):
        fail("restore", "pass --data DIR for a new cluster, or --keyspace NAME --as NEW for one keyspace", 2)
    with told("restore"):
        archive = archive_at(place, encryption_key)
        listing = archive.listing()
        pack = chosen(listing, at)
        moment = moment_in(archive, pack)
        if data is None:
            _check_name(name, url)
        elif (data / "identity.json").exists() or any(each.is_dir() for each in data.glob("node-*")):
            raise BackupError(f"{data} already contains node data; choose a new directory with --data")
        else:
            data.mkdir(parents=True, exist_ok=True)
        sealing = disk_key(data, data_key) if data else encryption_key
        with scratch(data, sealed=bool(sealing)) as (path, engine):
            with bar("replaying") as advance:
                image = replay(archive, listing, pack, engine, advance, str(path))
            image.engines = engines
            for each in image.foreign if engines else ():
                _check_spaces(image, each)
            if keyspace in image.foreign:
                raise BackupError(
                    f"{keyspace} was stored in {image.foreign[keyspace]}; restore it from that "
                    "backend's own backup"
                )
            if keyspace and keyspace not in image.placed:
                raise BackupError(
                    f"keyspace {keyspace!r} is not in this recovery point, which has "
                    f"{', '.join(image.placed)}"
                )
            notes = _notes(
                image, moment, with_kept(image, keyspace) if keyspace else image.placed, listing, partial
            )
            fate = "attached with its current data" if engines else "not restored; see --engines"
            notes += [f"{each} is in {place}: {fate}" for each, place in image.foreign.items() if data]
            if data is not None and image.catalogue.users:
                notes.append("users have the passwords that they had at the recovery point")
            if data is not None and encryption_key and not sealing:
                notes.append(
                    f"the backup is encrypted, but {data} is NOT; to encrypt it, restore again with "
                    "--data-key"
                )
            if at and time_of(at) - pack.at_ms > GAP_MS:
                notes.append(
                    f"the nearest recovery point is {(time_of(at) - pack.at_ms) // 1000:,} s before --at"
                )
            if data is None:
                keys = {name: _beside(image, keyspace, name, url)}
            else:
                settings = ServerConfig(data=str(path / "node"), cluster=cluster, encryption_key=sealing)
                record = record_of([f"restored from {archive.url} as of {when(pack.at_ms)}", *notes])
                with bar("restoring") as advance:
                    keys = found(image, settings, record, advance)
                (path / "node").rename(data / "node-1")
                sync_directory(data)
    if as_json:
        times = {"since_ms": moment.since_ms, "cut_ms": moment.cut_ms, "at_ms": moment.at_ms}
        during = {"undecided": image.undecided, "moves": list(image.catalogue.moves)}
        typer.echo(json.dumps({**times, **during, "keys": keys, "notes": notes}))
        return
    typer.echo(f"restored {when(pack.at_ms)} UTC")
    typer.echo("\n".join([*(f"  {each}: {count:,} keys" for each, count in keys.items()), *notes]))
    if data is not None:
        typer.echo(_start_hint(data, cluster, data_key, has_users=bool(image.catalogue.users)))


def _start_hint(data: Path, cluster: str, data_key: str, *, has_users: bool) -> str:
    """Return the command that starts a restored cluster, and the option that it needs for TLS."""
    if data_key or cluster != "comity":
        encryption = f" --encryption-key {data_key}" if data_key else ""
        command = f"comity serve --cluster {cluster} --data {data / 'node-1'}{encryption}"
        tls = (
            "add --secrets DIR, where DIR is node 1's directory from `comity init`, and first copy "
            f"{data / 'node-1' / 'cluster.key'} into DIR"
        )
    else:
        command, tls = f"comity up --nodes 1 --data {data}", "add --secure"
    return f"start it: {command}" + (
        f"\nthe backed-up cluster had users; for TLS, {tls}" if has_users else ""
    )


def _notes(
    image: Image, moment: RestorePoint, names: Collection[str], listing: Mapping[Name, int], partial: bool
) -> list[str]:
    """What is not simply as of the moment. Raises `BackupError` for what nobody has agreed to."""
    notes = []
    for name in names:
        shares = [moment.shares.get(number) for number in (0, *image.placed[name].groups)]
        if not all(share and share.exact for share in shares):
            note = f"{name} could not be copied and may be stale or lack keys"
            if not partial:
                before = newest(listing, moment.at_ms - 1, WHOLE)
                other = (
                    f", or --at '{when(before.at_ms)}' for the previous complete recovery point"
                    if before
                    else ""
                )
                raise BackupError(
                    f"at {when(moment.at_ms)}, {note}; pass --partial to restore it anyway{other}"
                )
            notes.append(note)
        group = shares[-1].group if shares[-1] else image.groups[0]
        if group.holders:
            notes.append(
                f"{name} is leaderless: each key was read within {moment.at_ms - moment.since_ms} ms "
                "before the recovery point"
            )
            notes += restore_notes(name, [share for share in shares if share])
        elif group.fixed and name != "default":
            was = (
                "was a Byzantine keyspace"
                if group.replication == "byzantine"
                else "must be removed from --keyspaces"
            )
            notes.append(f"{name} is now an ordinary raft keyspace, and {was}")
        if group.replication not in load():
            notes.append(
                f"{name} used the protocol plugin {group.replication}; a new cluster restores it as raft"
            )
        if name in image.catalogue.wishes:
            notes.append(f"{name} was being migrated; it has its configuration from before the migration")
    return notes


def _check_spaces(image: Image, name: str) -> None:
    try:
        with closing(drivers.connect(image.foreign[name])) as engine:
            for group in image.catalogue.groups_of(name):
                engine.read(Space(group.space, ERASED - 1), [VALUES])
    except EngineError as error:
        why = "its keys have since been migrated away" if isinstance(error, Fenced) else error
        raise BackupError(
            f"--engines: {name} cannot be taken over from {image.foreign[name]}: {why}"
        ) from None


def _check_name(name: str, url: str) -> None:
    try:
        check_name(name)
    except KeyspaceError as error:
        raise BackupError(f"--as: {error}") from None
    if any(row[0] == name for row in ask("restore", url, "KEYSPACE", "LIST")):
        raise BackupError(f"keyspace {name!r} already exists; choose another name with --as")
    pattern = re.sub(r"([*?\[\\])", r"\\\1", name) + ":*"
    with _client(url) as client:
        if next(client.scan_iter(pattern, 5000), None) is not None:
            raise BackupError(f"keys with the prefix '{name}:' already exist; choose another name with --as")


def _client(url: str) -> Any:
    client = connect(next(seen.redis for seen in survey(url) if seen.status))
    client.connection_pool.connection_kwargs["decode_responses"] = False
    return client


def _beside(image: Image, keyspace: str, name: str, url: str) -> int:
    """How many keys were written."""
    ask("restore", url, "KEYSPACE", "CREATE", name, *definition_of(image, keyspace))
    count, size, total = 0, 0, image.count(keyspace)
    try:
        with _client(url) as client, client.pipeline(transaction=False) as pipe, bar("restoring") as advance:
            for commands in renamed(image, keyspace, name):
                count += 1
                for args in commands:
                    pipe.execute_command(*args)
                    size += sum(map(len, args))
                    if len(pipe) >= AT_ONCE or size >= AT_ONCE_BYTES:
                        pipe.execute()
                        size = 0
                        advance(count, total)
            pipe.execute()
    except (redis.RedisError, BackupError) as error:
        undo = f"KEYSPACE DROP {name} DELETE"
        fail("restore", f"{name} was only partly restored: {str(error)[-300:]}; run {undo} and try again", 1)
    return count
