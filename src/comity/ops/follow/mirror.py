"""Gives a comity destination the keyspaces, users and settings of its source's catalogue.

Each function compares first, changes only what differs, and returns what it could not change.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

from comity.formats.keyspace_names import database_keyspace, is_database_keyspace
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DEFAULT, ENGINE, Catalogue, DesiredState
from comity.keyspaces.migrations import current_spec
from comity.node.runtime.dynamic_config import SETTINGS, resolve_aliases
from comity.ops.follow.comity_block import Call
from comity.ops.transfer.connection import is_error
from comity.placement import RANGE, WHOLE
from comity.security import users

SITE_SETTINGS = frozenset(
    {"comity-alert-to", "comity-alerts-off", "comity-traces-to", "comity-allow"}
    | {name for name, setting in SETTINGS.items() if not setting.recorded}
)
"""The settings that belong to one site, and are never copied."""
LIMITING_SETTINGS = frozenset(
    {"maxmemory", "comity-connections-per-address", "comity-requests-per-user", "comity-bytes-per-user"}
)
"""The settings that could make the follower's writes fail or wait. They are copied at promotion."""
OWN_USER_STAYS = "and is left unchanged because the follower logs in with it"
"""The end of the one problem that is expected, and is not a failure."""


def mirror_keyspaces(call: Call, catalogue: Catalogue, exactly: bool = False) -> list[str]:
    """Create the keyspaces that the destination lacks. With `exactly`, also alter and drop the others."""
    if is_error(rows := call(b"KEYSPACE", b"LIST")):
        return [f"cannot list the destination's keyspaces: {rows}"]
    # Only its charter can change a Byzantine keyspace.
    present = {name.decode(): state for name, mode, _, state in rows if mode != b"byzantine"}
    wanted, problems = _keyspaces(catalogue), []
    voters = len(_status(call).get("addresses", ())) or 1
    for name, spec in wanted.items():
        if spec.replication == ENGINE:
            problems.append(f"keyspace '{name}' is not copied, because it is in an external backend")
        elif name not in present:
            words = "CREATE", name, *_definition(spec, voters, 0)
            problems += _attempt(call, f"create keyspace '{name}'", "KEYSPACE", *words)
        elif exactly and not is_error(info := call(b"KEYSPACE", b"INFO", name.encode())):
            found = json.loads(info)
            if _differs(spec, found, voters):
                words = "ALTER", name, *_definition(spec, voters, len(found.get("shards", "1")))
                problems += _attempt(call, f"alter keyspace '{name}'", "KEYSPACE", *words)
    for name in sorted(present.keys() - wanted.keys()) if exactly else ():
        if not is_database_keyspace(name) and present[name] == b"active":
            # The keys stay: if the source has deleted them, so will the follower.
            problems += _attempt(call, f"drop keyspace '{name}'", "KEYSPACE", "DROP", name, "KEEP")
    return problems


def mirror_settings(call: Call, catalogue: Catalogue, is_selected: Callable[[str], bool]) -> list[str]:
    """Copy the selected cluster-wide settings, and reset those that have their default on the source."""
    if is_error(reply := call(b"CONFIG", b"DESCRIBE")):
        return [f"cannot read the destination's settings: {reply}"]
    present = {name: each for name, each in json.loads(reply).items() if ":" in name or _is_set(each)}
    wanted, problems = {}, []
    for name, value in resolve_aliases(catalogue.settings).items():
        keyspace, colon, plain = name.rpartition(":")
        wanted[f"{_name_on_destination(catalogue, keyspace)}:{plain}" if colon else name] = value
    for name in sorted(wanted.keys() | present.keys()):
        if name.rpartition(":")[2] in SITE_SETTINGS or not is_selected(name):
            continue
        if name not in wanted:
            problems += _attempt(call, f"reset {name}", "CONFIG", "RESET", "0", name)
        elif name not in present or present[name]["value"] != wanted[name]:
            problems += _attempt(call, f"set {name}", "CONFIG", "SET", name, wanted[name])
    return problems


def mirror_users(call: Call, catalogue: Catalogue) -> list[str]:
    """Copy the users, and delete those that the source lacks. The caller's own user is left alone.

    A source without users changes nothing, because that would open the destination to everyone.
    """
    if not catalogue.users:
        return []
    own, listed = call(b"ACL", b"WHOAMI"), call(b"ACL", b"LIST")
    if error := next(filter(is_error, (own, listed)), None):
        return [f"cannot read the destination's users: {error}"]
    present = {name: rules for _, name, rules in (line.split(b" ", 2) for line in listed)}
    wanted = {b"default": users.format_user(users.DEFAULT_USER), **catalogue.users}
    problems = []
    for name, rules in wanted.items():
        shown = name.decode(errors="replace")
        if name in present and users.read(present[name]) == users.read(rules):
            continue
        if name == own:
            problems.append(f"user '{shown}' differs from the source's, {OWN_USER_STAYS}")
        else:
            problems += _attempt(
                call, f"copy user '{shown}'", "ACL", "SETUSER", name, "reset", *rules.split(b" ")
            )
    if extra := sorted(present.keys() - wanted.keys() - {own}):
        problems += _attempt(call, "delete the users that the source lacks", "ACL", "DELUSER", *extra)
    return problems


def _keyspaces(catalogue: Catalogue) -> dict[str, DesiredState]:
    """Return the source's keyspaces by their names on the destination, with those that are being created."""
    names = {DEFAULT, *filter(catalogue.has_keyspace, catalogue.shard_maps()), *catalogue.desired}
    specs = {name: current_spec(catalogue, name, 0) for name in sorted(names)}
    return {_name_on_destination(catalogue, name): spec for name, spec in specs.items() if not spec.drop}


def _name_on_destination(catalogue: Catalogue, name: str) -> str:
    """Undo the source's swaps of databases, which the follower copies key by key."""
    is_database = name == DEFAULT or is_database_keyspace(name)
    return database_keyspace(databases.database_of(catalogue, name)) if is_database else name


def _definition(spec: DesiredState, voters: int, shards: int) -> Iterator[str]:
    """Yield the options of CREATE or ALTER. Shards are never merged: each site splits its own."""
    yield from ("REPLICATION", spec.replication, "CONSISTENCY", spec.level)
    if spec.replicas:
        yield from ("REPLICAS", str(min(spec.replicas, voters)))
    for option, value in spec.options.items():
        yield from ("OPTION", option, str(value).lower() if isinstance(value, bool) else str(value))
    if spec.partition != WHOLE:
        yield from ("PARTITION", spec.partition)
        if spec.partition != RANGE and spec.shards > shards:
            yield from ("SHARDS", str(spec.shards))


def _differs(spec: DesiredState, info: dict[str, Any], voters: int) -> bool:
    """Return whether a keyspace that KEYSPACE INFO describes must be altered to match `spec`."""
    replicas = min(spec.replicas, voters)
    return (
        (spec.replication, spec.level) != (info["replication"], info["level"])
        or not spec.options.items() <= info.get("options", {}).items()
        or replicas not in (0, info.get("replicas", replicas))
        or (spec.partition == RANGE) != (info.get("partition") == RANGE)
        or (spec.partition != RANGE and spec.shards > len(info.get("shards", "1")))
    )


def _is_set(description: dict[str, Any]) -> bool:
    return bool(description["value"] != description["default"])


def _status(call: Call) -> Any:
    reply = call(b"COMITY.STATUS")
    return {} if is_error(reply) else json.loads(reply)


def _attempt(call: Call, action: str, *words: str | bytes) -> list[str]:
    reply = call(*(word.encode() if isinstance(word, str) else word for word in words))
    return [f"cannot {action}: {reply}"] if is_error(reply) else []
