"""Changes settings in the text of a TOML file, and keeps its other lines and its comments."""

import re
import tomllib
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import suppress
from typing import Any

import tomlkit

from comity.ops.deploy.plan import refuse
from comity.server.config import ServerConfig

_BARE_KEY = "[A-Za-z0-9_-]+"


def parse_changes(assignments: Sequence[str], unset: Sequence[str]) -> dict[str, Any]:
    """Return the value of each NAME=VALUE, and None for the `unset` names. Raises `CommandError`."""
    pairs: list[tuple[str, Any]] = [(name, None) for name in unset]
    for each in assignments:
        name, equals, text = each.partition("=")
        if not equals:
            refuse(f"{each!r} must be NAME=VALUE, such as memory_bytes=2gb", 2)
        pairs.append((name, _parse_value(name, text)))
    names = [name for name, _ in pairs]
    for name in names:
        if not re.fullmatch(rf"{_BARE_KEY}(\.{_BARE_KEY})*", name):
            refuse(f"{name!r} must be a setting's name, such as labels or bounds.connections", 2)
        if names.count(name) > 1:
            refuse(f"{name} is given twice", 2)
    if not pairs:
        refuse("name a setting as NAME=VALUE, or pass --unset NAME", 2)
    return dict(pairs)


def _parse_value(name: str, text: str) -> Any:
    with suppress(ValueError, RecursionError):
        [value] = tomllib.loads(f"value = {text}").values()
        if isinstance(value, str) or not isinstance(getattr(ServerConfig(), name, None), str):
            return value
    return text


def edited(text: str, changes: Mapping[str, Any]) -> str:
    """Return `text` with these values by dotted name. None removes one. Raises `TOMLDecodeError`."""
    tomllib.loads(text)  # Nodes read the file with this parser.
    for name, value in changes.items():
        document = tomlkit.parse(text)
        _change(document, name.split("."), value)
        text = document.as_string()
    return text


def _change(table: MutableMapping[str, Any], path: Sequence[str], value: Any) -> None:
    name, *rest = path
    if rest and isinstance(table.get(name), dict):
        _change(table[name], rest, value)
    elif value is None:
        if not rest:
            table.pop(name, None)
    elif rest:
        _change(table, [name], {})
        _change(table[name], rest, value)
    elif table.get(name) != value:
        table[name] = _inline(value) if isinstance(value, dict) else value


def _inline(values: Mapping[str, Any]) -> MutableMapping[str, Any]:
    """Return a table without a header, which would take in the keys below it."""
    table = tomlkit.inline_table()
    table.update(values)
    return table
