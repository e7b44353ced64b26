"""Parses configured keyspaces: `carts=gossip:causal` as a flag, or `[keyspaces.carts]` in a file."""

import difflib
from collections.abc import Mapping, Sequence
from typing import Any

from comity.keyspaces.catalogue import KeyspaceError
from comity.keyspaces.creation import KeyspaceSpec, check
from comity.server.errors import SettingsError

FLAG_SYNTAX = "NAME=REPLICATION or NAME=REPLICATION:CONSISTENCY, such as carts=gossip:causal"
FIELDS = ("replication", "consistency", "replicas", "shards", "options")


def parse_keyspace_tables(value: object, source: str) -> dict[str, dict[str, Any]]:
    """Convert keyspaces given as flags or TOML tables to {name: settings}. Raises `SettingsError`."""
    if isinstance(value, str):
        return _from_specs(value.split(","), source)
    if isinstance(value, Mapping):
        return {str(name): _table(str(name), table, source) for name, table in value.items()}
    if isinstance(value, Sequence) and all(isinstance(each, str) for each in value):
        return _from_specs([part for each in value for part in each.split(",")], source)
    raise SettingsError(
        f"keyspace from {source} is {value!r}; use {FLAG_SYNTAX}, or a table [keyspaces.NAME]"
    )


def _from_specs(specs: Sequence[str], source: str) -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = {}
    for word in filter(None, map(str.strip, specs)):
        name, equals, rest = word.partition("=")
        replication, colon, level = rest.partition(":")
        if not (equals and name.strip() and replication.strip()) or (colon and not level.strip()):
            raise SettingsError(f"keyspace {word!r} from {source} is not {FLAG_SYNTAX}")
        if "=" in rest:
            raise SettingsError(f"keyspace {word!r} from {source} is a list; separate its items with commas")
        name = name.strip()
        if name in found:
            raise SettingsError(f"{source} defines the keyspace {name!r} twice")
        found[name] = {"replication": replication.strip().lower()}
        if colon:
            found[name]["consistency"] = level.strip().lower()
    return found


def _table(name: str, table: object, source: str) -> dict[str, Any]:
    where = f"keyspaces.{name} from {source}"
    if not isinstance(table, Mapping):
        raise SettingsError(f"{where} is {table!r}; it must be a table with {', '.join(FIELDS)}")
    for field in table:
        if field not in FIELDS:
            close = difflib.get_close_matches(str(field), FIELDS, 1)
            hint = f"; did you mean {close[0]!r}?" if close else f"; valid settings: {', '.join(FIELDS)}"
            raise SettingsError(f"{where} has an unknown setting {field!r}{hint}")
    for field in ("replication", "consistency"):
        if not isinstance(table.get(field, ""), str):
            raise SettingsError(f"{where}: {field} is {table[field]!r}; it must be text")
    replicas = table.get("replicas", 1)
    if not isinstance(replicas, int) or isinstance(replicas, bool) or replicas < 1:
        raise SettingsError(f"{where}: replicas is {replicas!r}; it must be a number of nodes, 1 or more")
    shards = table.get("shards", 1)
    if not isinstance(shards, int) or isinstance(shards, bool) or shards < 1:
        raise SettingsError(f"{where}: shards is {shards!r}; it must be a number, 1 or more")
    options = table.get("options", {})
    if not isinstance(options, Mapping):
        raise SettingsError(f"{where}: options is {options!r}; it must be a table of the protocol's options")
    for option, value in options.items():
        if not isinstance(value, (str, int, float, bool)):
            raise SettingsError(
                f"{where}: option {option} is {value!r}; it must be text, a number or a boolean"
            )
    return dict(table)


def keyspace_spec(name: str, table: Mapping[str, Any], sources: Sequence[str]) -> KeyspaceSpec:
    """Convert a keyspace's settings to a validated `KeyspaceSpec`. Raises `SettingsError`.

    `sources` are the protocol plugins to load.
    """
    from comity.protocols.plugins import with_outside

    spec = KeyspaceSpec(
        name=name,
        replication=table.get("replication", "raft").lower(),
        level=table.get("consistency", "").lower(),
        replicas=table.get("replicas", 0),
        shards=table.get("shards", 0),
        options={
            option.lower().replace("-", "_"): str(value).lower() if isinstance(value, bool) else str(value)
            for option, value in table.get("options", {}).items()
        },
    )
    protocols, load_errors = with_outside(sources)
    if load_errors and spec.replication not in protocols:
        return spec  # Its protocol may be the plugin that failed to load, which must not prevent startup.
    try:
        check(protocols, spec)
    except KeyspaceError as error:
        raise SettingsError(f"configured keyspace {name!r} is invalid: {error}") from error
    return spec
