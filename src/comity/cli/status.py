"""`comity status`: show the verdict on a cluster's health, and each node's role and replication lag."""

import json
import re
import sys
import textwrap
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail, warn_of_lost_quorum
from comity.cli.options import AsJson, Keyspace, Url
from comity.cli.value_options import duration_option
from comity.formats.keyspace_names import keyspace_of_group, label_of
from comity.observe.group_status import GroupStatus
from comity.observe.status import Status
from comity.observe.tables import format_table
from comity.ops.keyspace_status import POLL_S
from comity.ops.node_status import (
    NodeStatus,
    NoNodeReachableError,
    keyspaces_by_database,
    query_members,
    query_reports,
    quorum_loss,
)
from comity.ops.redis_connection import database_in, url_argument
from comity.ops.scrub import ClusterIntegrity
from comity.ops.settled import (
    Statuses,
    cancellations,
    dismissal,
    refused_keyspaces,
    statuses_of,
    unsettled_reasons,
)

HEADINGS = ("node", "redis", "role", "term", "applied", "behind", "clients")
MAX_PROBLEMS = 12
WIDTH = 80
COLOURS = {"healthy": "green", "unavailable": "red", "problem": "red"}
"""The colour of each state and level that is not yellow."""
MAX_REASONS = 10
SHOWN_SILENCE_S = 3
"""Another process on the backend that is silent for this long has missed a heartbeat."""
WAIT_TIMEOUT_S = 300.0
PROGRESS_INTERVAL_S = 2.0
"""The minimum interval between the progress lines of --wait."""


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
    wait: Annotated[
        bool, typer.Option("--wait", help="First wait until the whole cluster has settled.")
    ] = False,
    timeout: Annotated[
        float, duration_option("With --wait, give up after this long. 0 checks once.", least=0)
    ] = WAIT_TIMEOUT_S,
) -> None:
    """Show the cluster's health, and each node's role and replication lag in one keyspace or database.

    The verdict at the top covers availability, the backup, certificates and versions, and gives the next step
    for each problem.

    Exits with code 1 if a node is unreachable or not ready.

    With --wait, it also exits with code 1 if the cluster does not settle in time, or if a keyspace change was
    cancelled. A cluster has settled when all members are ready and agree, and no keys or replicas are moving.

    \b
    Example:
      comity status
      comity status --url redis://10.0.0.1:6379 --keyspace orders
      comity status --database 1
      comity status --wait --timeout 10m
    """
    if database is not None and keyspace != "default":
        fail("status", "pass either --keyspace or --database", 2)
    if wait and watch:
        fail("status", "pass either --wait or --watch", 2)
    if timeout != WAIT_TIMEOUT_S and not wait:
        fail("status", "--timeout needs --wait", 2)
    if data is not None:
        from comity.ops.local.data_dir import url_of

        if not (url := url_of(data)):
            fail("status", f"found no `comity up` cluster in {data}; check --data, or pass --url", 1)
    reasons: list[str] = []
    while True:
        try:
            seen, reasons = _wait(url, timeout) if wait else (query_members(url), [])
        except ValueError as error:
            fail("status", str(error), 2)
        except NoNodeReachableError as error:
            if not watch:
                fail("status", str(error), 1)
            seen = []
            typer.echo(f"comity status: {error}", err=True)
        if as_json:
            typer.echo(json.dumps({each.redis or f"node {each.node}": each.reply for each in seen}, indent=1))
            warn_of_lost_quorum("status", quorum_loss(seen))
        elif seen:
            _show(seen, keyspace, database_in(url) or None if database is None else database)
        if not watch:
            break
        time.sleep(watch)
        typer.echo()
    bad = any(not each.is_ready for each in seen)
    if wait:
        _report_outcome(seen, reasons, timeout, url)
    raise typer.Exit(1 if bad else 0)


def _wait(url: str, timeout_s: float) -> tuple[list[NodeStatus], list[str]]:
    """Wait until the cluster has settled. Return the last statuses, and the reasons why it has not.

    Raise as `query_members` does, but `NoNodeReachableError` only after the timeout.
    """
    began_s = printed_s = time.monotonic()
    printed = ""
    while True:
        is_last = time.monotonic() - began_s >= timeout_s
        try:
            seen = query_members(url)
        except NoNodeReachableError as error:
            if is_last:
                raise
            reasons = [str(error)]
        else:
            reasons = unsettled_reasons(statuses_of(seen))
            if is_last or not reasons:
                return seen, reasons
        if reasons[0] != printed and time.monotonic() - printed_s >= PROGRESS_INTERVAL_S:
            printed, printed_s = reasons[0], time.monotonic()
            typer.echo(f"waiting: {printed}", err=True)
        time.sleep(POLL_S)


def _report_outcome(seen: Sequence[NodeStatus], reasons: list[str], timeout_s: float, url: str) -> None:
    """Exit with an error unless the cluster has settled as it was asked to."""
    statuses = _statuses(seen)
    if reasons:
        rest = [f"and {len(reasons) - MAX_REASONS:,} more"] if reasons[MAX_REASONS:] else []
        fail("status", "\n  ".join([f"not settled after {timeout_s:g} s:", *reasons[:MAX_REASONS], *rest]), 1)
    failures = [
        f"keyspace {name!r} cannot be created: {why}" for name, why in refused_keyspaces(statuses).items()
    ]
    for name, cancellation in cancellations(statuses).items():
        command = dismissal(name, statuses) + url_argument(url)
        failures += [cancellation, f"  remove the cause and repeat it, or give it up with `{command}`"]
    if failures:
        fail("status", "\n  ".join(["settled, but not as requested:", *failures]), 1)


def _statuses(seen: Sequence[NodeStatus]) -> Statuses:
    return {each.node: each.reply for each in seen}


def _show(seen: Sequence[NodeStatus], keyspace: str, database: int | None = None) -> None:
    """Print the verdict, and one row per node."""
    known = {name: group for each in seen for name, group in each.keyspaces.items()}
    if any(each.is_disposable for each in seen):
        del known["default"]  # The metadata group of a disposable process stores nothing.
    names = sorted(known, key=lambda name: (len(name), name))  # The shards of a keyspace in numeric order.
    databases = keyspaces_by_database(seen)
    numbers = {name: number for number, name in databases.items()}
    if database is not None and database in databases and keyspace == "default":
        keyspace = databases[database]
    # A keyspace that has been sharded or migrated has only groups with a numbered name.
    shown = (
        keyspace if keyspace in known else next((n for n in names if keyspace_of_group(n) == keyspace), "")
    )
    keyspaces = sorted({keyspace_of_group(name) for name in known})
    if not shown:
        if cancellation := cancellations(_statuses(seen)).get(keyspace):
            fail("status", cancellation, 2)
        fail("status", f"unknown keyspace {keyspace!r}; available keyspaces: {', '.join(keyspaces)}", 2)
    _show_verdict(seen)
    if database is not None and database not in databases and keyspace == "default":
        typer.echo(f"database {database} has not been written to, so it has no replicas yet")
    groups = [each.group(shown) for each in seen]
    furthest = max((group.commit or 0 for group in groups), default=0)
    gateways = {node for each in seen for node in each.gateways}
    rows = [_row(each, group, furthest, gateways) for each, group in zip(seen, groups, strict=True)]
    owner = keyspace_of_group(shown)
    label = label_of(owner, numbers.get(owner, 0))
    title = f"keyspace {owner}" if label == owner else f"{label} (keyspace {owner})"
    other_shards = [name for name in names if name != shown and keyspace_of_group(name) == owner]
    if other_shards and shown != owner:
        title += f", shard {shown}"
    typer.echo(f"{title}, {known[shown].protocol}")
    headings, *lines = format_table([HEADINGS, *rows])
    typer.secho(headings, dim=True)
    for each, group, line in zip(seen, groups, lines, strict=True):
        leads = group.leader == each.node
        typer.secho(
            line, bold=leads or None, fg=None if each.is_ready else "yellow" if each.status else "red"
        )
    statuses = [each.status for each in seen if each.status is not None]
    for note in (*_process_notes(statuses), *_write_notes(statuses)):
        typer.echo(note)
    if (integrity := ClusterIntegrity.of(seen)).nodes:
        typer.secho(f"scrub: {integrity.headline()}", fg="yellow" if integrity.is_overdue else None)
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


def _show_verdict(seen: Sequence[NodeStatus]) -> None:
    from comity.node.status.verdict import judge

    verdict = judge(query_reports(seen))
    typer.secho(verdict.headline, bold=True, fg=COLOURS.get(verdict.state, "yellow"))
    for area, text in verdict.areas.items():
        typer.echo(_wrapped(f"  {area:14}", text))
    for each in verdict.problems[:MAX_PROBLEMS]:
        typer.secho(_wrapped(f"{each.level:9}", each.text), fg=COLOURS.get(each.level, "yellow"))
        if each.remedy:
            typer.echo(_wrapped(f"{'':9}-> ", each.remedy))
    if rest := verdict.problems[MAX_PROBLEMS:]:
        typer.echo(f"and {len(rest):,} more; see `comity doctor`")
    typer.echo()


def _is_terminal() -> bool:
    return sys.stdout.isatty()


def _wrapped(label: str, text: str) -> str:
    """Wrap a text beside its label, but not in a pipe, where it may be searched. A command in backticks stays
    on one line, so that it can be copied.
    """
    if not _is_terminal():
        return label + text
    joined = re.sub(r"`[^`]*`", lambda command: command[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(joined, WIDTH - len(label), break_long_words=False, break_on_hyphens=False)
    return label + f"\n{' ' * len(label)}".join(lines).replace("\0", " ")


def _row(
    each: NodeStatus, group: GroupStatus, furthest: int, gateways: Collection[int] = ()
) -> tuple[object, ...]:
    """Return a node's table row. `furthest` is the highest commit index that any node reports for
    the group.
    """
    if each.status is None:
        return (each.node, each.redis or "-", "unreachable", *"----")
    role = "gateway" if each.node in gateways else "no replica" if group.role is None else group.role
    behind = None if group.commit is None else furthest - (group.applied or 0)
    figures = (group.term, group.applied, behind, each.status.connections)
    return (each.node, each.redis, role, *("-" if figure is None else figure for figure in figures))


def _process_notes(statuses: Sequence[Status]) -> list[str]:
    """Describe the other processes that share a disposable process's keys."""
    notes = []
    for each in [each for status in statuses for each in status.other_processes or ()]:
        note = f"other process: {each.redis} on {each.host}, version {each.version}"
        if each.silent_s is None:
            note += ", state unknown"
        elif each.silent_s >= SHOWN_SILENCE_S:
            note += f", silent for {each.silent_s} s"
        notes.append(note)
    return notes


def _write_notes(statuses: Sequence[Status]) -> list[str]:
    """Describe a write block or a standby."""
    if any(status.writes == "blocked" for status in statuses):
        return ["writes are blocked for a cutover; `comity cutover --lift URL` ends the block"]
    if not (standbys := [status for status in statuses if status.writes == "standby"]):
        return []
    best = min(standbys, key=lambda status: status.standby_lag_ms or 0)
    progress = (
        f"{(best.standby_lag_ms or 0) / 1000:,.1f} s behind" if best.standby_as_of_ms else "still loading"
    )
    return [f"standby of {best.standby_source}, {progress}; only its follower may write"]
