"""`comity status`: show each node's health, role and replication lag."""

from __future__ import annotations

import json
import textwrap
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from comity.cli.errors import fail, warn_of_lost_quorum
from comity.cli.options import AsJson, Keyspace, Url
from comity.cli.value_options import duration_option
from comity.formats.keyspace_names import keyspace_of_group, label_of
from comity.observe.availability import describe_faults, list_keyspaces, parse_availability
from comity.observe.tables import format_table
from comity.ops.node_status import (
    NodeStatus,
    NoNodeReachableError,
    keyspaces_by_database,
    query_members,
    quorum_loss,
)
from comity.ops.redis_connection import database_in
from comity.ops.scrub import ClusterIntegrity, describe

HEADINGS = ("node", "redis", "role", "term", "applied", "behind", "clients")
MAX_FINDINGS = 5


def status(
    url: Url = "",
    data: Annotated[
        Path | None,
        typer.Option(
            help="Use the cluster that `comity up --data` started in this directory. Overrides --url."
        ),
    ] = None,
    keyspace: Keyspace = "default",
    as_json: AsJson = False,
    watch: Annotated[float, duration_option("Refresh at this interval, in seconds.", least=0)] = 0.0,
    database: Annotated[
        int | None,
        typer.Option(min=0, help="Show this database instead of a keyspace. Defaults to the one in --url."),
    ] = None,
) -> None:
    """Show each node's health, and its role and replication lag in one keyspace or database.

    Exits with code 1 if a node is unreachable or not ready.

    \b
    Example:
      comity status
      comity status --url redis://10.0.0.1:6379 --keyspace orders
      comity status --database 1
    """
    if database is not None and keyspace != "default":
        fail("status", "pass either --keyspace or --database", 2)
    if data is not None:
        from comity.ops.local.data_dir import url_of

        if not (url := url_of(data)):
            fail("status", f"found no `comity up` cluster in {data}; check --data, or pass --url", 1)
    while True:
        try:
            seen = query_members(url)
        except ValueError as error:
            fail("status", str(error), 2)
        except NoNodeReachableError as error:
            if not watch:
                fail("status", str(error), 1)
            seen = []
            typer.echo(f"comity status: {error}", err=True)
        if as_json:
            typer.echo(
                json.dumps({each.redis or f"node {each.node}": each.status for each in seen}, indent=1)
            )
        elif seen:
            _show(seen, keyspace, database_in(url) or None if database is None else database)
        warn_of_lost_quorum("status", quorum_loss(seen))
        if not watch:
            break
        time.sleep(watch)
        typer.echo()
    bad = any(each.status is None or not each.status["ready"] for each in seen)
    raise typer.Exit(1 if bad else 0)


def _show(seen: Sequence[NodeStatus], keyspace: str, database: int | None = None) -> None:
    """Print one row per node, followed by any health problems."""
    known = {name: group for each in seen for name, group in each.keyspaces.items()}
    names = sorted(known, key=lambda name: (len(name), name))  # The shards of a keyspace in numeric order.
    databases = keyspaces_by_database(seen)
    numbers = {name: number for number, name in databases.items()}
    if database is not None and keyspace == "default":
        if database in databases:
            keyspace = databases[database]
        else:
            typer.echo(f"database {database} has not been written to, so it has no replicas yet")
    # A keyspace that has been sharded or migrated has only groups with a numbered name.
    shown = (
        keyspace if keyspace in known else next((n for n in names if keyspace_of_group(n) == keyspace), "")
    )
    keyspaces = sorted({keyspace_of_group(name) for name in known})
    if not shown:
        fail("status", f"unknown keyspace {keyspace!r}; available keyspaces: {', '.join(keyspaces)}", 2)
    groups = [each.keyspaces.get(shown, {}) for each in seen]
    furthest = max((group.get("commit", 0) for group in groups), default=0)
    rows = [_row(each, group, furthest) for each, group in zip(seen, groups, strict=True)]
    owner = keyspace_of_group(shown)
    label = label_of(owner, numbers.get(owner, 0))
    title = f"keyspace {owner}" if label == owner else f"{label} (keyspace {owner})"
    other_shards = [name for name in names if name != shown and keyspace_of_group(name) == owner]
    if other_shards and shown != owner:
        title += f", shard {shown}"
    typer.echo(f"{title}, {known[shown]['protocol']}")
    headings, *lines = format_table([HEADINGS, *rows])
    typer.secho(headings, dim=True)
    for each, group, line in zip(seen, groups, lines, strict=True):
        leads = group.get("leader") == each.node
        ready = each.status is not None and each.status["ready"]
        typer.secho(line, bold=leads or None, fg=None if ready else "yellow" if each.status else "red")
    for note in (*_health_notes(seen), *_availability_notes(seen)):
        typer.echo(note)
    if (integrity := ClusterIntegrity.of(seen)).nodes:
        typer.secho(f"scrub: {integrity.headline()}", fg="yellow" if integrity.is_overdue else None)
        for finding in integrity.findings[:MAX_FINDINGS]:
            typer.secho(f"  {describe(finding)}", fg="red" if finding in integrity.problems else None)
        if len(integrity.findings) > MAX_FINDINGS:
            typer.echo(f"  and {len(integrity.findings) - MAX_FINDINGS} more; see `comity doctor`")
    if other_shards:
        typer.secho(f"other shards: {', '.join(other_shards)}", dim=True)
    numbered = {name: number for name, number in numbers.items() if label_of(name, number) != name}
    others = sorted(
        (name for name in keyspaces if name != owner and name not in numbered),
        key=lambda name: (name != "default", name),
    )
    if others:
        typer.secho(f"other keyspaces: {', '.join(others)}", dim=True)
    if other_databases := sorted(number for name, number in numbered.items() if name != owner):
        typer.secho(f"other databases: {', '.join(map(str, other_databases))}", dim=True)


def _row(each: NodeStatus, group: dict[str, Any], furthest: int) -> tuple[object, ...]:
    """Return a node's table row. `furthest` is the highest commit index that any node reports for
    the group.
    """
    if each.status is None:
        return (each.node, each.redis or "-", "unreachable", *"----")
    role = group.get("role", "no replica")
    behind = furthest - group["applied"] if "commit" in group else None
    figures = (group.get("term"), group.get("applied"), behind, each.status["connections"])
    return (each.node, each.redis, role, *("-" if figure is None else figure for figure in figures))


def _health_notes(seen: Sequence[NodeStatus]) -> list[str]:
    notes = [
        f"node {each.node} is not ready: {each.status['health']}"
        for each in seen
        if each.status is not None and not each.status["ready"]
    ]
    notes += [
        f"node {node} {verb} on {name}: {text}"
        for each in seen
        for name, group in each.keyspaces.items()
        for field, verb in (("catching_up", "is catching up"), ("stuck", "cannot catch up"))
        for node, text in group.get(field, {}).items()
    ]
    notes += [reason for each in seen for reason in (each.status or {}).get("lacking", ())]
    notes += [
        f"node {each.node}: the external backend of {name!r} is failing: {group['trouble']}"
        for each in seen
        for name, group in each.keyspaces.items()
        if group.get("space") and group.get("trouble")
    ]
    notes += _write_notes([each.status for each in seen if each.status is not None])
    if any(each.status.get("insecure") for each in seen if each.status is not None):
        notes.append("insecure: a node runs with --insecure; see docs/operating/security.md")
    wanted = [each.status["catalogue"].get("settings", {}) for each in seen if each.status is not None]
    errors = {name: found["error"] for each in wanted for name, found in each.items() if found["error"]}
    return notes + [f"configured keyspace {name!r}: {error}" for name, error in errors.items()]


def _availability_notes(seen: Sequence[NodeStatus]) -> list[str]:
    """Say what each node with an unavailable keyspace can and cannot serve."""
    notes = []
    for each in seen:
        keyspaces = parse_availability(each.status)
        phrases = describe_faults(keyspaces)
        if phrases and (served := [name for name, one in keyspaces.items() if one.reads and one.writes]):
            phrases.append(f"can read and write {list_keyspaces(served)}")
        notes += [
            textwrap.fill(f"node {each.node} {phrase}", 80, subsequent_indent="  ", break_on_hyphens=False)
            for phrase in phrases
        ]
    return notes


def _write_notes(statuses: Sequence[dict[str, Any]]) -> list[str]:
    """Describe a write block or a standby."""
    if any(status.get("writes") == "blocked" for status in statuses):
        return ["writes are blocked for a cutover; `comity cutover --lift URL` ends the block"]
    if not (standbys := [status for status in statuses if status.get("writes") == "standby"]):
        return []
    best = min(standbys, key=lambda status: status["standby_lag_ms"])
    progress = (
        f"{best['standby_lag_ms'] / 1000:,.1f} s behind" if best["standby_as_of_ms"] else "still loading"
    )
    return [f"standby of {best['standby_source']}, {progress}; only its follower may write"]
