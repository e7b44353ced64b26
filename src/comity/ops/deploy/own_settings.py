"""The settings that an operator has given a node, in the form in which the description records them."""

import base64
import hmac
import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from comity.ops.hosts.rendering import toml_string
from comity.server.pki_dir import PkiDirectory

_MANAGED = ("node", "cluster", "members", "data", "secrets", "joining", "gateway", "join_token", "invitation")
"""A task decides these for a new node."""
_OF_ONE_HOST = ("redis", "peer", "admin", "labels")
_OF_SERVERS = ("encryption_key", "memory_bytes", "keyspace", "keyspaces")
_PATHS = ("audit", "export_dir", "charters", "protocol", "cluster_key_file", "key_file")
"""A new host lacks these files, and its node would not start."""
NOT_RESTORED = ("keyspaces", "engine")
"""A restore makes static keyspaces ordinary ones, and stores its data on disk."""
_HARMLESS = (*_OF_ONE_HOST, "bounds", "raft", "log_level", "log_format", "engine", "tls", "key_browser")
"""Any other text may hold a secret, such as a password in a URL or a token in a command."""
_ENCRYPTED = "encrypted:"


def derived_key(pki: PkiDirectory, purpose: str) -> bytes:
    """Return a key that every copy of the PKI directory has, and no host."""
    return hmac.digest(pki.authority.key.strip(), f"comity deploy: {purpose}".encode(), "sha256")


def record(pki: PkiDirectory, text: str, generated: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a settings file adds to the `generated` settings. Raises `ValueError`."""
    # The encryption is deterministic, so that unchanged settings have an unchanged record.
    cipher, found = AESSIV(derived_key(pki, "settings")), {}
    for name, value in json.loads(json.dumps(tomllib.loads(text), default=str, sort_keys=True)).items():
        if name in _MANAGED or generated.get(name) == value:
            continue
        if isinstance(value, int) or name in _HARMLESS or name.endswith(("_bytes", "_s")):
            found[name] = value
        else:
            encrypted = cipher.encrypt(json.dumps(value).encode(), [name.encode()])
            found[name] = _ENCRYPTED + base64.b64encode(encrypted).decode()
    return found


def reveal(pki: PkiDirectory, recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a `record`, without those that were encrypted under another CA."""
    cipher, found = AESSIV(derived_key(pki, "settings")), {}
    for name, value in recorded.items():
        if isinstance(value, str) and value.startswith(_ENCRYPTED):
            with suppress(InvalidTag, ValueError):
                encrypted = base64.b64decode(value.removeprefix(_ENCRYPTED))
                found[name] = json.loads(cipher.decrypt(encrypted, [name.encode()]))
        else:
            found[name] = value
    return found


def inherited(records: Sequence[Mapping[str, Any]], *, shares_host: bool) -> dict[str, Any]:
    """Return what a node on a new host gets: the settings on which all of `records` agree."""
    own = (*_OF_ONE_HOST, "memory_bytes") if shares_host else _OF_ONE_HOST
    return {
        name: value
        for name, value in (records[0] if records else {}).items()
        if name not in (*own, *_PATHS) and all(each.get(name) == value for each in records)
    }


def for_gateway(shared: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a new gateway gets of the `inherited` settings."""
    return {name: value for name, value in shared.items() if name not in _OF_SERVERS}


def needed_paths(settings: Mapping[str, Any], data: str) -> Iterator[tuple[str, str]]:
    """Yield each absolute path that a node needs to start, after its setting. `data` is its directory."""
    for name in _PATHS:
        value = settings.get(name, [])
        for path in map(str, value if isinstance(value, list) else [value]):
            is_created = path.rstrip("/") == data or (name == "audit" and path.startswith(f"{data}/"))
            if path.startswith("/") and not is_created:
                yield name, path


def to_toml(settings: Mapping[str, Any]) -> str:
    """Return the text of a settings file."""
    tables = {name: value for name, value in settings.items() if isinstance(value, dict)}
    lines = _pairs({name: value for name, value in settings.items() if name not in tables})
    for name, table in tables.items():
        lines += ["", f"[{_key(name)}]", *_pairs(table)]
    return "\n".join([*lines, ""])


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_string(name)


def _pairs(table: Mapping[str, Any]) -> list[str]:
    return [f"{_key(name)} = {_value(value)}" for name, value in table.items()]


def _value(value: object) -> str:
    if isinstance(value, dict):
        return f"{{{', '.join(_pairs(value))}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    return toml_string(value) if isinstance(value, str) else str(value).lower()
