"""The settings of a disposable process: `comity serve --backend URL`."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

from comity.keyspaces import feeds
from comity.node.runtime.dynamic_config import SETTINGS, SettingError, parse_setting
from comity.protocols.engine.options import EXAMPLES, URL, has_password
from comity.server.errors import SettingsError

_NO_PEERS = "this process has no peers"
REJECTED_SETTINGS = {
    **dict.fromkeys(("joining", "gateway", "invitation"), _NO_PEERS),
    **dict.fromkeys(
        ("keyspace", "keyspaces", "protocol", "charters", "charters_only"), "the backend stores all keys"
    ),
    "encryption_key": "it would not encrypt the data in the backend",
    "export_dir": "an export would lack the keys in the backend",
}
"""The startup settings that cannot be combined with `backend`, each with the reason."""
REJECTED_RUNTIME_SETTINGS = frozenset(
    {"maxmemory", "maxmemory-policy", "notify-keyspace-events", "comity-backup-of", "comity-backup-run"}
    | {feeds.SWITCH, feeds.RETENTION, feeds.MAX_BYTES}
)
"""The runtime settings that promise something which a backend does not do."""


def parse_runtime_settings(given: object, source: str) -> dict[str, str]:
    """Return runtime settings in canonical form, from a table or from a list of NAME=VALUE. Raises
    `SettingsError`.
    """
    if isinstance(given, list | tuple) and all("=" in str(each) for each in given):
        given = dict(str(each).split("=", 1) for each in given)
    if not isinstance(given, Mapping):
        raise SettingsError(
            f"set from {source} is invalid", "use --set NAME=VALUE, COMITY_SET_NAME or the table [set]"
        )
    found = {}
    for word, value in given.items():
        try:
            if not isinstance(value, str | int):
                raise SettingError("it must be text, a whole number or a boolean")
            name, text = parse_setting(word.replace("_", "-"), str(value))
        except SettingError as error:
            if str(error):
                raise SettingsError(f"set.{word} from {source} is invalid: {error}") from None
            close = difflib.get_close_matches(word, SETTINGS, 1)
            hint = f"did you mean {close[0]!r}?" if close else ""
            raise SettingsError(f"unknown runtime setting {word!r} in {source}", hint) from None
        found[name] = text or ""
    return found


def check_backend_settings(values: Mapping[str, Any], shown_names: Mapping[str, str]) -> None:
    """Raise `SettingsError` unless the settings that were given suit `backend`, or its absence."""
    if (url := values.get("backend")) is None:
        if values.get("set"):
            raise SettingsError("set requires backend", "in a cluster, use `comity config set`")
        return
    if has_password(str(url)):
        raise SettingsError(
            "backend: the URL contains a password, which clients could see",
            "put it into PGPASSWORD, ~/.pgpass or ETCDCTL_PASSWORD",
        )
    # An empty URL, as from an unset shell variable, must not start a node that stores keys locally.
    if not URL.fullmatch(str(url)):
        raise SettingsError(f"backend: the URL must look like {EXAMPLES}")
    reasons = {name: reason for name, reason in REJECTED_SETTINGS.items() if values.get(name)}
    if "," in str(values.get("members", "")):
        reasons["members"] = _NO_PEERS
    if values.get("engine", "memory") != "memory":
        reasons["engine"] = "this process stores nothing itself"
    for name, text in values.get("set", {}).items():
        plain = name.rpartition(":")[2]
        if plain in REJECTED_RUNTIME_SETTINGS and text != SETTINGS[plain].default:
            reasons[name] = "it has no effect on the keys there"
    for name, reason in reasons.items():
        raise SettingsError(
            f"{shown_names.get(name, name)} cannot be used with backend, because {reason}",
            "leave it out, or run a cluster",
        )
