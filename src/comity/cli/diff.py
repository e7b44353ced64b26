"""`comity diff`: compare two running servers, and print what differs."""

from __future__ import annotations

import json
import sqlite3
import time
from collections import Counter
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli.errors import fail
from comity.cli.import_etcd import ETCD_SCHEMES
from comity.cli.import_report import decode_key, key_label
from comity.cli.options import AsJson
from comity.cli.progress import pluralize

if TYPE_CHECKING:
    from comity.ops.diff.comparison import Finding
    from comity.ops.diff.side import Side

MAX_JSON_FINDINGS = 1000
PROGRESS_INTERVAL_S = 10.0
NO_ETCD = (
    "an etcd cannot be compared here; run `comity import etcd://HOST:PORT --dry-run`, which fails "
    "unless the store is empty or has the same keys and leases"
)


def diff(
    a: Annotated[str, typer.Argument(metavar="A", help="The URL of a server, a sentinel or a cluster node.")],
    b: Annotated[str, typer.Argument(metavar="B", help="The URL of the server to compare with A.")],
    match: Annotated[str, typer.Option(help="Compare only keys that match this glob pattern.")] = "*",
    database: Annotated[
        int | None, typer.Option(min=0, help="Compare only this database. A number in a URL overrides it.")
    ] = None,
    tolerance_ms: Annotated[
        int, typer.Option(min=0, help="Expiry times that differ by at most this count as equal.")
    ] = 2000,
    master: Annotated[str, typer.Option(help="The master to compare, if a sentinel monitors several.")] = "",
    as_json: AsJson = False,
) -> None:
    """Compare two running Redis, Valkey or comity deployments by value. It writes nothing.

    Compares the keys of all databases, their values, TTLs and field TTLs, and consumer groups with their
    pending entries, but not idle times, idle consumers or a stream's counters. Function libraries and
    search indexes are compared unless you select keys. A difference is reported only if it is the same a
    second later.

    Exit code 0: equal. 1: different. 2: unknown, because a read failed or keys kept changing.

    \b
    Example:
      comity diff redis://old-host:6379 redis://127.0.0.1:7001
    """
    import redis

    from comity.ops.diff.comparison import UNKNOWN, Comparison

    if a.startswith(ETCD_SCHEMES) or b.startswith(ETCD_SCHEMES):
        fail("diff", NO_ETCD, 2)
    counts: Counter[str] = Counter()
    listed: list[dict[str, object]] = []

    def report(finding: Finding) -> None:
        kind, number, name, detail = finding
        counts[UNKNOWN if kind == UNKNOWN else "different"] += 1
        if not as_json:
            label = key_label(number or 0, name)
            typer.echo(f"{label}: not compared: {detail}" if kind == UNKNOWN else f"{label}: {detail}")
        elif len(listed) < MAX_JSON_FINDINGS:
            listed.append({"kind": kind, "database": number, "key": decode_key(name), "detail": detail})

    with ExitStack() as stack:
        sides, selected = _open_sides(stack, (a, b), master, match, database)
        shown_s = time.monotonic()

        def advance() -> None:
            nonlocal shown_s
            if time.monotonic() > shown_s + PROGRESS_INTERVAL_S:
                shown_s = time.monotonic()
                typer.echo(f"read {comparison.keys:,} keys so far", err=True)

        comparison = Comparison(sides[0], sides[1], tolerance_ms, report, advance)
        try:
            comparison.run(selected)
            if selected is None and match == "*":
                comparison.compare_definitions()
        except (redis.RedisError, ValueError, OSError, sqlite3.Error) as error:
            fail("diff", f"the comparison is incomplete: {error}", 2)

    different, unknown = counts["different"], counts[UNKNOWN]
    if as_json:
        result = {"keys": comparison.keys, "different": different, "unknown": unknown, "findings": listed}
        typer.echo(json.dumps(result))
    else:
        scope = " (database {} of A and {} of B)".format(*selected) if selected else ""
        outcome = pluralize(different, "difference") if different else "no differences"
        outcome += f", {unknown:,} not compared" if unknown else ""
        typer.echo(f"read {pluralize(comparison.keys, 'key')}{scope}: {outcome}")
    if different or unknown:
        raise typer.Exit(1 if different else 2)


def _open_sides(
    stack: ExitStack, urls: tuple[str, str], master: str, match: str, database: int | None
) -> tuple[list[Side], tuple[int, int] | None]:
    """Connect to both servers. Return them with the database to compare in each, or None for all."""
    import redis

    from comity.ops.diff.side import Side
    from comity.ops.transfer.servers import SourceServers, reachable_options

    sides, numbers = [], []
    for name, url in zip("AB", urls, strict=True):
        try:
            options = reachable_options(url if "://" in url else f"redis://{url}")
            side = Side(name, SourceServers(options, master), match.encode(errors="surrogateescape"))
            sides.append(stack.enter_context(closing(side)))
            side.servers.discover()
        except (redis.RedisError, ValueError, OSError) as error:
            fail("diff", f"{name}: {error}", 2)
        numbers.append(options.get("db", database))
    selected = None if numbers == [None, None] else (numbers[0] or 0, numbers[1] or 0)
    if selected is None and match == "*" and all(side.servers.is_comity for side in sides):
        for side in sides:
            side.servers.read_stores(side.servers.find_stores())
    return sides, selected
