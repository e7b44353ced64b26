"""Collects a support bundle: the diagnostics of every node, without keys, values or passwords."""

import io
import json
import platform
import sys
import tarfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from comity.node.status.redaction import hide_data
from comity.observe.error_codes import known_code
from comity.ops.node_status import NodeStatus
from comity.ops.redis_connection import connect, explain_error
from comity.security.visibility import visible_diagnostics

REDACTED = "(redacted)"
SECRET_WORDS = ("pass", "auth", "secret", "token", "alert-to", "traces-to")
"""A setting is redacted if its name contains one of these words."""


def collect(nodes: Iterable[NodeStatus]) -> dict[str, str]:
    """Query the nodes and return the contents of the bundle by file name."""
    files = {"machine.json": _machine_info()}
    for each in nodes:
        files |= {f"node-{each.node}/{name}": content for name, content in _node_files(each).items()}
    return files


def write_archive(path: Path, files: Mapping[str, str]) -> None:
    """Write the files to a .tar.gz archive, in a directory named after the archive."""
    with tarfile.open(path, "w:gz") as archive:
        for name, content in files.items():
            data = content.encode()
            entry = tarfile.TarInfo(f"{path.name.partition('.')[0]}/{name}")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, io.BytesIO(data))


def _machine_info() -> str:
    """Describe the machine that collects the bundle, as JSON. The nodes may run elsewhere."""
    import comity

    found = {"comity": comity.__version__, "python": sys.version, "system": platform.platform()}
    return json.dumps(found, indent=1)


def _node_files(seen: NodeStatus) -> dict[str, str]:
    """Return one node's diagnostics by file name."""
    import redis

    if seen.reply is None:
        return {"away.txt": f"unreachable at {seen.redis}\n"}
    files = {"status.json": json.dumps(visible_diagnostics(None, seen.reply), indent=1)}
    with connect(seen.redis) as client:
        for name, args in {
            "info.txt": ("INFO", "everything"),
            "events.json": ("COMITY.EVENTS",),
            "cluster.json": ("COMITY.CLUSTER",),
            "settings.json": ("CONFIG", "GET", "*"),
            "keyspaces.json": ("KEYSPACE", "LIST"),
            "latency.json": ("LATENCY", "LATEST"),
        }.items():
            try:
                files[name] = _redacted(name, client.execute_command(*args))
            except (redis.RedisError, OSError) as error:
                files[name] = f"{explain_error(error)}\n"
    return files


def _is_foreign_code(field: str) -> bool:
    word = field.removeprefix("errorstat_")
    return word not in (field, known_code(word))


def _redacted(name: str, reply: Any) -> str:
    """Format a reply as the content of the named file, without keys, command arguments and secrets."""
    if name == "cluster.json":
        return json.dumps(hide_data(json.loads(reply), None), indent=1)
    if name == "info.txt":
        reply = {field: value for field, value in reply.items() if not _is_foreign_code(field)}
    if name == "events.json":
        return json.dumps(visible_diagnostics(None, json.loads(reply)))
    if name == "settings.json":
        found = reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))
        for key, value in found.items():
            if value and any(word in key for word in SECRET_WORDS):
                found[key] = REDACTED
        return json.dumps(found, indent=1)
    return reply if isinstance(reply, str) else json.dumps(reply, indent=1, default=str)
