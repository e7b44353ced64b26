"""Removes from the cluster status the keys and values that its reader could not get with other commands."""

import re
from typing import Any

from comity.formats.escaping import TRUNCATION_MARK, unescape
from comity.security.rights import Permissions
from comity.security.visibility import HIDDEN, visible_command, visible_diagnostics
from comity.store.command_table import TABLE

_NOT_LITERAL = re.compile(rb"[\\*?\[]")


def hide_data(status: dict[str, Any], rights: Permissions | None) -> dict[str, Any]:
    """Return the result of `ClusterStatus.to_json` redacted, which may change it. None stands for no access.

    Slow commands appear as in SLOWLOG GET. A hot key, and the key at which a range shard begins, require a
    SCAN that lists them. Only an unrestricted user sees the cases of failed commands.
    """
    if rights is not None and rights.unrestricted:
        return status
    reads_slow_log = rights is not None and rights.denial(TABLE[b"SLOWLOG"], [b"SLOWLOG", b"GET"]) is None
    for node in hide_failure_cases(status)["nodes"]:
        sight = node.get("sight", {})
        for slow in sight.get("slow", ()):
            words = visible_command(rights if reads_slow_log else None, slow["words"].encode().split(b" "))
            slow["words"] = b" ".join(words).decode()
        for hot in sight.get("keys", ()):
            if "database" not in hot or not may_list(rights, hot["key"], hot["database"]):
                hot["key"] = HIDDEN
    for keyspace in status["keyspaces"]:
        for shard in keyspace["shards"]:
            start, database = shard["start"], keyspace["database"]
            # A hash shard begins at a slot number.
            if start and isinstance(start, str) and not may_list(rights, start, database):
                shard["start"] = HIDDEN
    redacted: dict[str, Any] = visible_diagnostics(rights, status)
    return redacted


def hide_failure_cases(status: dict[str, Any]) -> dict[str, Any]:
    """Remove the keys and replies of failed commands from a result of `ClusterStatus.to_json`. Return it."""
    for node in status["nodes"]:
        for failure in node.get("sight", {}).get("failures", ()):
            failure.pop("cases", None)
    return status


def may_list(rights: Permissions | None, text: str, database: int) -> bool:
    """Return whether a user may list every key that begins like `text`, an escaped or truncated key."""
    if rights is None:
        return False
    try:
        key = unescape(text.removesuffix(TRUNCATION_MARK).encode())
    except ValueError:
        return False
    pattern = _NOT_LITERAL.split(key, maxsplit=1)[0] + b"*"
    return rights.denial(TABLE[b"SCAN"], [b"SCAN", b"0", b"MATCH", pattern], database) is None
