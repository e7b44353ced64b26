"""`comity shards`: list shards, their replicas, running migrations and recent automatic actions."""

import json
import time
from collections.abc import Sequence
from typing import Any

import typer

from comity.cli.errors import exit_on_error, fail
from comity.cli.options import AsJson, KeyspaceName, Url
from comity.observe.tables import format_table
from comity.ops.keyspace_status import KeyspaceStatus, format_progress, keyspace_statuses

HEADINGS = ("keyspace", "shard", "starts at", "nodes", "leader", "keys", "state")


def shards(keyspace: KeyspaceName = "", url: Url = "", as_json: AsJson = False) -> None:
    """List each shard with its first slot or key, replicas, leader and running migrations.

    Recent automatic actions follow the table, with times in UTC. An unsharded keyspace appears as one
    shard.

    \b
    Example:
      comity shards
      comity shards orders --json
    """
    with exit_on_error("shards"):
        known = keyspace_statuses(url, keyspace)
    if keyspace and not known[0].state:
        fail("shards", known[0].info["trouble"], 2)
    if as_json:
        typer.echo(json.dumps([_to_json(each) for each in known], indent=1))
        return
    rows = [row for each in known for row in _rows(each)]
    headings, *lines = format_table([HEADINGS, *rows])
    typer.secho(headings, dim=True)
    for line in [*lines, *_migration_and_error_lines(known), *_decisions(known)]:
        typer.echo(line)


def _to_json(known: KeyspaceStatus) -> dict[str, Any]:
    words: dict[str, Any] = {
        "name": known.name,
        "replication": known.replication,
        "level": known.level,
        "state": known.state,
    }
    details: dict[str, Any] = {
        key: known.info[key] for key in ("partition", "move", "trouble", "decisions") if key in known.info
    }
    return {**words, **details, "shards": known.shards}


def _rows(known: KeyspaceStatus) -> list[tuple[object, ...]]:
    return [
        (
            known.name,
            shard["name"],
            format_shard_start(known.info.get("partition", ""), shard["start"]),
            ",".join(map(str, shard["nodes"])),
            shard["leader"] or "-",
            "-" if shard["keys"] is None else shard["keys"],
            known.state,
        )
        for shard in known.shards
    ]


def format_shard_start(partition: str, start: object) -> str:
    """Format a shard's first slot or first key. The first shard of a key range shows a dash."""
    if partition == "hash":
        return f"slot {start}"
    return str(start) or "-"


def _migration_and_error_lines(known: Sequence[KeyspaceStatus]) -> list[str]:
    """Return lines about running migrations, queued migrations and errors."""
    notes = []
    for each in known:
        if each.migration:
            notes.append(f"{each.name}: {format_progress(each.migration)}")
        elif each.state == "waiting":
            notes.append(f"{each.name}: waiting for other migrations to finish")
        notes += [
            f"{shard['name']}: migrating to node {', '.join(map(str, shard['to']))}"
            for shard in each.shards
            if shard.get("to")
        ]
        if "trouble" in each.info:
            notes.append(f"{each.name}: {each.info['trouble']}")
    return notes


def _decisions(known: Sequence[KeyspaceStatus]) -> list[str]:
    """Return lines about the controller's automatic actions, oldest first."""
    made = sorted((each["at_ms"], each["reason"]) for one in known for each in one.info.get("decisions", ()))
    return [
        f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(at_ms / 1000))}  {reason}" for at_ms, reason in made
    ]
