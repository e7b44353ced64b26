"""Changes settings in the text of a TOML file, and keeps its other lines and its comments."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from comity.ops.deploy.plan import refuse
from comity.ops.hosts.rendering import toml_string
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
    for name, value in changes.items():
        path, before = name.split("."), tomllib.loads(text)
        wanted = _with_value(before, path, value)
        if wanted != before:
            matching = (each for each in _small_edits(text, path, value, wanted) if _means(each, wanted))
            text = next(matching, "".join(f"{_pair([key], each)}\n" for key, each in wanted.items()))
    return text


def _with_value(table: dict[str, Any], path: Sequence[str], value: Any) -> dict[str, Any]:
    name, *rest = path
    if rest:
        if not isinstance(inner := table.get(name), dict):
            if value is None:
                return table
            inner = {}
        value = _with_value(inner, rest, value)
    return {key: each for key, each in (table | {name: value}).items() if each is not None}


def _small_edits(text: str, path: Sequence[str], value: Any, wanted: dict[str, Any]) -> Iterator[str]:
    """Yield the texts in which one line is added, or adjacent lines are replaced. The parser then decides
    which is right, so this need not understand TOML.
    """
    lines = text.removesuffix("\n").split("\n")
    replacements = [[]] if value is None else [[_pair(path[at:], value)] for at in range(len(path))]
    if len(path) > 1:  # For an inline table.
        replacements.append([_pair(path[:1], wanted[path[0]])])
    for count in range(len(lines) + 1):
        for new in replacements:
            for start in reversed(range(len(lines) - count + 1)):
                if not count or any(key in lines[start] for key in path):
                    yield "\n".join([*lines[:start], *new, *lines[start + count :], ""])


def _means(text: str, wanted: dict[str, Any]) -> bool:
    with suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(text) == wanted
    return False


def _pair(path: Sequence[str], value: Any) -> str:
    name = ".".join(key if re.fullmatch(_BARE_KEY, key) else toml_string(key) for key in path)
    return f"{name} = {_literal(value)}"


def _literal(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(_pair([key], each) for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_literal, value)) + "]"
    return toml_string(value) if isinstance(value, str) else str(value).lower()
