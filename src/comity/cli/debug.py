"""`comity debug bundle`: everything that a report of a fault needs, in one file."""

from __future__ import annotations

import io
import json
import platform
import sys
import tarfile
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from comity.cli.options import Url
from comity.ops.node_status import NobodyAnswers, Seen, survey
from comity.ops.redis_connection import connect, explained, fail

app = typer.Typer(no_args_is_help=True)

HIDDEN = "(redacted)"
SECRET = ("pass", "auth", "secret", "token", "alert-to", "traces-to")
"""Settings with such words in their names may tell more than others should know."""


@app.callback()
def debug() -> None:
    """Collect diagnostics for a bug report.

    \b
    Example:
        comity debug bundle
    """


@app.command()
def bundle(
    url: Url = "",
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Output file. Default: comity-TIME.tar.gz.")
    ] = None,
) -> None:
    """Create a support bundle with each node's status, events, metrics, settings and keyspaces.

    The bundle omits keys, values and passwords. Review it before you share it.

    \b
    Example:
        comity debug bundle --output bundle.tar.gz
    """
    try:
        seen = survey(url)
    except ValueError as error:
        fail("debug bundle", str(error), 2)
    except NobodyAnswers as error:
        fail("debug bundle", str(error), 1)
    path = output or Path(time.strftime("comity-%Y%m%d-%H%M%S.tar.gz", time.gmtime()))
    files = {"machine.json": _machine()}
    for each in seen:
        files |= {f"node-{each.node}/{name}": content for name, content in _node(each).items()}
    try:
        with tarfile.open(path, "w:gz") as archive:
            for name, content in files.items():
                data = content.encode()
                entry = tarfile.TarInfo(f"{path.name.partition('.')[0]}/{name}")
                entry.size, entry.mtime = len(data), int(time.time())
                archive.addfile(entry, io.BytesIO(data))
    except OSError as error:
        fail("debug bundle", f"cannot write {path}: {error.strerror}", 2)
    away = [str(each.node) for each in seen if each.status is None]
    typer.echo(f"{path}: {len(files)} files" + (f"; could not reach node {', '.join(away)}" if away else ""))


def _machine() -> str:
    """Where this command runs; the nodes may run elsewhere."""
    import comity

    found = {"comity": comity.__version__, "python": sys.version, "system": platform.platform()}
    return json.dumps(found, indent=1)


def _node(seen: Seen) -> dict[str, str]:
    """By file, what a node says."""
    import redis

    if seen.status is None:
        return {"away.txt": f"unreachable at {seen.redis}\n"}
    files = {"status.json": json.dumps(seen.status, indent=1)}
    with connect(seen.redis) as client:
        for name, words in {
            "info.txt": ("INFO", "everything"),
            "events.json": ("COMITY.EVENTS",),
            "cluster.json": ("COMITY.CLUSTER",),
            "settings.json": ("CONFIG", "GET", "*"),
            "keyspaces.json": ("KEYSPACE", "LIST"),
            "latency.json": ("LATENCY", "LATEST"),
        }.items():
            try:
                files[name] = _told(name, client.execute_command(*words))
            except (redis.RedisError, OSError) as error:
                files[name] = f"{explained(error)}\n"
    return files


def _told(name: str, answer: Any) -> str:
    """An answer without what only its owner should know."""
    if name == "cluster.json":
        cluster = json.loads(answer)
        for node in cluster["nodes"]:
            node.get("sight", {}).pop("keys", None)
            for slow in node.get("sight", {}).get("slow", ()):
                slow["words"] = f"{slow['words'].partition(' ')[0]} {HIDDEN}"
        return json.dumps(cluster, indent=1)
    if name == "settings.json":
        found = answer if isinstance(answer, dict) else dict(zip(answer[::2], answer[1::2], strict=True))
        for key, value in found.items():
            if value and any(word in key for word in SECRET):
                found[key] = HIDDEN
        return json.dumps(found, indent=1)
    return answer if isinstance(answer, str) else json.dumps(answer, indent=1, default=str)
