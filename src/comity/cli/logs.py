"""`comity logs`: merge the log events of all nodes into one ordered list."""

import json
import time
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from comity.cli.errors import exit_on_invalid_value, fail, warn_of_lost_quorum
from comity.cli.options import AsJson, Keyspace, Url, complete_from
from comity.formats.escaping import one_line
from comity.formats.keyspace_names import keyspace_of_group
from comity.observe.log import LEVELS
from comity.observe.messages import message_of, shown_fields
from comity.ops.node_status import NodeStatus, NoNodeReachableError, query_members, quorum_loss
from comity.ops.redis_connection import connect
from comity.parsing.scalars import parse_log_level
from comity.parsing.times import parse_start_ms

POLL_S = 0.5
REORDER_WINDOW_S = 1.0
"""How long --follow delays an event, because an earlier event from another node may still arrive."""
_COLOURS = {"warning": typer.colors.YELLOW, "error": typer.colors.RED}


def logs(
    url: Url = "",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
    log_level: Annotated[
        str,
        typer.Option(help="Minimum level: info, warning or error.", autocompletion=complete_from(*LEVELS)),
    ] = "info",
    keyspace: Keyspace = "",
    since: Annotated[
        str,
        typer.Option(help="Show only events newer than this: 10m, 2h, or a time.", show_default="all events"),
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Show the recent log events of all nodes.

    Each node keeps its last 1,000 events. The merged list is in causal order, even if clocks differ.

    \b
    Example:
        comity logs --since 10m --log-level warning
        comity logs --follow --keyspace orders
    """
    with exit_on_invalid_value("logs", "--log-level"):
        log_level = parse_log_level(log_level)
    with exit_on_invalid_value("logs", "--since"):
        first_s = parse_start_ms(since, time.time_ns() // 1_000_000) / 1000 if since else 0.0
    if keyspace and keyspace not in _keyspace_names(url):
        fail("logs", f"keyspace {keyspace!r} does not exist; see `comity keyspace list`", 2)
    known: dict[int, int] = {}
    """The timestamp of the last event fetched from each node."""
    held: list[dict[str, Any]] = []
    lost = reported = ""
    while True:
        try:
            seen = query_members(url)
            held += _fetch_events(seen, known)
            lost = quorum_loss(seen)
        except ValueError as error:
            fail("logs", str(error), 2)
        except NoNodeReachableError as error:
            if not follow:
                fail("logs", str(error), 1)
        limit = int(1e9 * (time.time() - REORDER_WINDOW_S)) if follow else 1 << 63
        held.sort(key=lambda event: (event["at"], event["node"]))
        while held and held[0]["at"] < limit:
            event = held.pop(0)
            event["message"] = message_of(event["name"], event["fields"])
            chosen = LEVELS[event["level"]] >= LEVELS[log_level] and event["at"] >= 1e9 * first_s
            if chosen and (not keyspace or keyspace in _keyspaces_of_event(event["fields"])):
                typer.echo(json.dumps(event) if as_json else _format_event(event))
        if lost != reported:
            warn_of_lost_quorum("logs", reported := lost)
        if not follow:
            return
        time.sleep(POLL_S)


def _keyspace_names(url: str) -> set[str]:
    """Return the names of all keyspaces and shards."""
    try:
        found = {name for each in query_members(url) for name in each.keyspaces}
    except ValueError as error:
        fail("logs", str(error), 2)
    except NoNodeReachableError as error:
        fail("logs", str(error), 1)
    return found | set(map(keyspace_of_group, found))


def _fetch_events(seen: Iterable[NodeStatus], known: dict[int, int]) -> Iterable[dict[str, Any]]:
    """Fetch the new events of every reachable node, and advance its cursor in `known`."""
    import redis

    found: list[dict[str, Any]] = []
    for each in seen:
        if each.status is None:
            continue
        try:
            with connect(each.redis) as client:
                events = json.loads(client.execute_command("COMITY.EVENTS", str(known.get(each.node, 0))))
        except redis.RedisError, OSError:
            continue
        names = ("at", "node", "level", "name", "fields")
        found += [dict(zip(names, event, strict=True)) for event in events]
        if events:
            known[each.node] = events[-1][0]
    return found


def _keyspaces_of_event(fields: dict[str, Any]) -> set[str]:
    """Return the shards and keyspaces that an event refers to. A shard is named KEYSPACE:NUMBER."""
    names = {str(fields[name]) for name in ("keyspace", "group") if name in fields}
    return names | set(map(keyspace_of_group, names))


def _format_event(event: dict[str, Any]) -> str:
    when = datetime.fromtimestamp(event["at"] / 1e9, UTC).isoformat(timespec="milliseconds")
    fields = " ".join(
        f"{typer.style(name, dim=True)}={one_line(str(value))}"
        for name, value in shown_fields(event["fields"]).items()
    )
    what = typer.style(one_line(event["message"]), fg=_COLOURS.get(event["level"]))
    return f"{when.replace('+00:00', 'Z')}  node {event['node']}  {what}  {fields}".rstrip()
