"""Support for the old names of commands and options, which still work but are hidden from the help.

Arguments are rewritten before parsing, so that commands handle only the current names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from comity.ops.admin_http import ADMIN_SCHEME
from comity.parsing.addresses import join_address

RENAMED_OPTIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "explain": {"--node": "--url", "--level": "--consistency"},
    "measure": {"--node": "--url", "--level": "--consistency"},
    "keyspace": {"--node": "--url"},
    "member": {"--admin": "--url"},
    "status": {"--admin": "--url"},
    "bench": {"--host": "--url", "--port": "--url"},
    "alerts": {"--hear": "--unsilence"},
    "serve": {"--invitation": "--join-token", "--key-file": "--cluster-key-file"},
}
"""For each command, the new name of each renamed option that takes a value."""
RENAMED_SWITCHES: Final[Mapping[str, Mapping[str, str]]] = {
    "up": {"--watch": "--probe", "--no-watch": "--no-probe"},
}
"""Renamed options that take no value."""
RENAMED_COMMANDS: Final[Mapping[str, str]] = {"keys": "encryption-keys", "watch": "probe"}
RENAMED_SUBCOMMANDS: Final[Mapping[str, Mapping[str, str]]] = {
    "member": {"move": "update"},
    "encryption-keys": {"change": "rotate"},
    "new": {"sheet": "exercise"},
}


def rewrite_arguments(command: str, words: Sequence[str]) -> list[str]:
    """Return a command's arguments with deprecated option and subcommand names replaced."""
    names = RENAMED_OPTIONS.get(command, {})
    options: list[str] = []
    rest = list(words)
    if rest:
        rest[0] = RENAMED_SUBCOMMANDS.get(command, {}).get(rest[0], rest[0])
    host, port = "", ""
    while rest:
        word = rest.pop(0)
        if word == "--":
            return [*options, *_url_arguments(host, port), word, *rest]
        name, equals, value = word.partition("=")
        if name not in names:
            options.append(RENAMED_SWITCHES.get(command, {}).get(word, word))
            if command == "measure" and word == "--json" and rest and _is_file(rest[0]):
                options[-1] = "--output"
            continue
        if not equals:
            if not rest:
                options.append(names[name])
                break
            value = rest.pop(0)
        if name == "--host":
            host = value
        elif name == "--port":
            port = value
        else:
            options += [names[name], ADMIN_SCHEME + value if name == "--admin" else value]
    return [*options, *_url_arguments(host, port)]


def _url_arguments(host: str, port: str) -> list[str]:
    return ["--url", f"redis://{join_address(host or '127.0.0.1', port or 7001)}"] if host or port else []


def _is_file(word: str) -> bool:
    """Return whether an argument looks like a path, to tell the old `--json FILE` from `--json KEYSPACE`."""
    return not word.startswith("-") and ("." in word or "/" in word)
