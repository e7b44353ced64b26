"""The settings of a disposable process: `comity serve --backend URL`."""

import difflib
import os
from collections.abc import Mapping
from typing import Any

from comity.keyspaces import feeds
from comity.node.runtime.dynamic_config import SETTINGS, SettingError, parse_setting
from comity.security.users import DEFAULT_USER, apply_rules, serialize
from comity.server.backend_url import public_url
from comity.server.errors import SettingsError

MAX_BACKEND_CONNECTIONS = 8
REQUIREPASS = "requirepass"
"""Given like a runtime setting, as in Redis, but it defines a user and must stay out of the catalogue."""
_NO_PEERS = "this process has no peers"
REJECTED_SETTINGS = {
    **dict.fromkeys(("joining", "gateway", "with_database_0", "unencrypted", "invitation"), _NO_PEERS),
    "raise_format": "`comity upgrade backend` raises the format of a backend",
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
            if word.lower() == REQUIREPASS:
                if not value or not isinstance(value, str):  # An unset variable must not open the port.
                    raise SettingError("it must be text, and not empty; leave it out to admit everyone")
                found[REQUIREPASS] = value
                continue
            name, text = parse_setting(word.replace("_", "-"), str(value))
        except SettingError as error:
            if str(error):
                raise SettingsError(f"set.{word} from {source} is invalid: {error}") from None
            close = difflib.get_close_matches(word, [*SETTINGS, REQUIREPASS], 1)
            hint = f"did you mean {close[0]!r}?" if close else ""
            raise SettingsError(f"unknown runtime setting {word!r} in {source}", hint) from None
        found[name] = text or ""
    return found


def users_with_password(password: str) -> dict[bytes, bytes]:
    """Return the ACL users that `requirepass` stands for."""
    return {b"default": serialize(apply_rules(DEFAULT_USER, [b">" + os.fsencode(password)]))}


def check_backend_settings(values: Mapping[str, Any], shown_names: Mapping[str, str]) -> None:
    """Raise `SettingsError` unless the settings that were given suit `backend`, or its absence."""
    if (url := values.get("backend")) is None:
        if values.get("set"):
            raise SettingsError("set requires backend", "in a cluster, use `comity config set`")
        return
    try:
        # An empty URL, as from an unset shell variable, must not start a node that stores keys locally.
        public_url(str(url))
    except ValueError as error:
        raise SettingsError(f"backend: {error}") from None
    if values.get("secrets") and REQUIREPASS in values.get("set", {}):
        raise SettingsError(
            "requirepass cannot be used with secrets, which defines the users",
            "put the password into its users.acl",
        )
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
