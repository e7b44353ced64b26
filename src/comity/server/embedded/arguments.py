"""Turns the Python values that `comity.open` is given into a node's settings."""

import os
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from comity.parsing.addresses import address_of_pair

_ADDRESSES = ("peer", "redis", "admin")
_PORTS = ("cluster_port", "replica_port", "sentinel_port")


def open_arguments(
    path: object, settings: Mapping[str, Any], *, has_peers: bool
) -> tuple[str, dict[str, Any]]:
    """Return the directory and the settings. Raises `ValueError` for one that would be ignored or misread."""
    directory, plain = str(path), {name: _plain(name, value) for name, value in settings.items()}
    if plain.get("data", directory) != directory:
        raise ValueError("the path and data= name two directories; write comity.open(DIRECTORY)")
    if str(plain.get("engine")).lower() != "memory" and (advice := _advice_on_path(path)):
        raise ValueError(f"the path must name a directory; {advice}")
    if not has_peers and (unused := [name for name in (*_ADDRESSES, *_PORTS) if plain.get(name)]):
        raise ValueError(
            f"comity.open opens no port without peers=, so remove {', '.join(unused)}; "
            "for clients, use store.redis(), or run `comity serve` on the directory"
        )
    return directory, plain


def _plain(name: str, value: object) -> object:
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, timedelta) and name.endswith("_s"):
        return value.total_seconds()
    return (address_of_pair(value) or value) if name in _ADDRESSES else value


def _advice_on_path(path: object) -> str:
    text = str(path)
    if path is None or text == ":memory:":
        return "for a store in memory, pass engine='memory'"
    if "://" in text or address_of_pair(path):
        return "for a server, use comity.connect(url)"
    if not isinstance(path, str | os.PathLike) or os.fspath(path) != text:
        return f"pass a string or a Path, not {type(path).__name__}"
    return ""
