"""`comity audit`: read an audit log, and see whether it is as it was written."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli.options import AsJson
from comity.ops.redis_connection import fail

if TYPE_CHECKING:
    from comity.security.chain import Kept
    from comity.security.ciphers import Cipher

app = typer.Typer(add_completion=False, help="Print audit logs, or check them for tampering.")
Logs = Annotated[list[Path], typer.Argument(help="Audit log directories, such as DATA/audit.")]
Key = Annotated[
    str,
    typer.Option(
        "--encryption-key",
        metavar="SOURCE",
        help="The master key of encrypted logs: file:PATH, env:NAME or command:COMMAND. The node's keys.json "
        "must be in the log directory or its parent.",
    ),
]


def _cipher(directory: Path, source: str) -> Cipher | None:
    """What opens the lines of a log."""
    from comity.server.encryption import DataKeys, is_sealed
    from comity.server.errors import StartError

    if not source:
        return None
    place = next((each for each in (directory, directory.parent) if is_sealed(str(each))), None)
    if place is None:
        fail("audit", f"no keys.json in {directory} or its parent; copy it from the node's data directory", 2)
    try:
        return DataKeys(str(place), source, created=False).cipher()
    except StartError as error:
        fail("audit", str(error), 2)


def _lines(directory: Path, source: str = "") -> Iterator[Kept]:
    from comity.server.audit import files_in, lines_in

    try:
        names = files_in(str(directory))
        if not names:
            inner = f"; try {directory / 'audit'}" if (directory / "audit").is_dir() else ""
            fail("audit", f"there is no audit log in {directory}{inner}", 2)
        cipher = _cipher(directory, source)
        for name in names:
            yield from lines_in(os.path.join(directory, name), cipher)
    except (OSError, ValueError) as error:
        fail("audit", f"{directory} cannot be read: {getattr(error, 'strerror', None) or error}", 2)


def _beheaded(directory: Path, source: str) -> Iterator[str]:
    """Files that do not begin with the line whose number they are named after. Old files go as a whole."""
    from comity.server.audit import SUFFIX, files_in, lines_in

    cipher = _cipher(directory, source)
    for name in files_in(str(directory)):
        first = next(lines_in(os.path.join(directory, name), cipher), None)
        if first is not None and first.number != int(name.removesuffix(SUFFIX)):
            yield name


@app.command()
def verify(logs: Logs, encryption_key: Key = "") -> None:
    """Check audit logs for modified or deleted records.

    Pass the logs of several nodes to detect truncation too: each node records the latest hash of the other
    nodes' logs. Exits with status 1 if a log was altered.

    \b
    Example:
      comity audit verify node1/audit node2/audit node3/audit
    """
    from comity.security.chain import check

    digests: dict[Path, dict[int, str]] = {}
    nodes: dict[int, Path] = {}
    told: list[tuple[Path, int, int, str]] = []
    wrong = 0
    for log in logs:
        lines = list(_lines(log, encryption_key))
        for name in _beheaded(log, encryption_key):
            wrong += 1
            typer.echo(f"{log}: the first lines of {name} are missing")
        digests[log] = {line.number: line.digest for line in lines}
        for problem in check(lines):
            wrong += 1
            typer.echo(f"{log}: line {problem.number}: {problem.reason}")
        for line in lines:
            if line.kind == "start":
                nodes[int(line.what.removeprefix("node "))] = log
            if line.kind == "head":
                place, _, digest = line.what.partition(" ")
                told.append((log, int(line.address.removeprefix("node ")), int(place), digest))
    for log, node, number, digest in told:
        found = digests[nodes[node]] if node in nodes else {}
        if found and number >= min(found) and found.get(number) != digest:
            wrong += 1
            typer.echo(f"{nodes[node]}: line {number} does not match node {node}'s hash recorded in {log}")
    for log in logs:
        count = len(digests[log])
        typer.echo(f"{log}: {count} lines, {min(digests[log], default=0)} to {max(digests[log], default=0)}")
    raise typer.Exit(1 if wrong else 0)


@app.command()
def show(logs: Logs, encryption_key: Key = "", as_json: AsJson = False) -> None:
    """Print audit log records in chronological order.

    \b
    Example:
      comity audit show /var/lib/comity/audit
    """
    lines = sorted(
        (line for log in logs for line in _lines(log, encryption_key)), key=lambda line: line.at_ms
    )
    if as_json:
        import msgspec

        typer.echo(json.dumps([msgspec.to_builtins(line) for line in lines], indent=1))
        return
    for line in lines:
        if line.kind != "head":
            at = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(line.at_ms / 1000))
            mark = "" if line.allowed else "REFUSED "
            typer.echo(f"{at} {mark}{line.kind} {line.user or '-'} {line.address or '-'} {line.what}")
