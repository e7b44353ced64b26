"""Reads the TOML configuration file, and explains a redis.conf that was given in its place."""

import os
import re
import tomllib
from typing import Any

from comity.parsing import MAX_SETTINGS_BYTES, TOO_DEEP, read_toml
from comity.parsing.addresses import bracketed
from comity.parsing.nesting import is_value_too_deep
from comity.server.errors import SettingsError

_DURABLE = "not needed, because every write is logged to disk"
_MEMBERS = "the setting members"
_TLS = "`comity init` and the setting secrets"
_USERS = "`comity user add`"
_LOGS = "not needed, because the log goes to standard error"
_SUPERVISOR = "use a service manager"
_ADVICE_BY_REDIS_DIRECTIVE = {
    "dir": 'data = "{}"',
    "maxclients": "bounds.connections = {}",
    "loglevel": "the setting log_level",
    "logfile": _LOGS,
    "cluster-enabled": "the setting cluster_port",
    "sentinel": "the setting sentinel_port",
    "protected-mode": "the setting insecure",
    **dict.fromkeys(("appendonly", "appendfsync", "appendfilename"), _DURABLE),
    **dict.fromkeys(("save", "dbfilename"), f"{_DURABLE} (for an RDB file, set export_dir and run BGSAVE)"),
    **dict.fromkeys(("replicaof", "slaveof"), _MEMBERS),
    **dict.fromkeys(("tls-port", "tls-cert-file", "tls-key-file", "tls-ca-cert-file", "masterauth"), _TLS),
    **dict.fromkeys(("requirepass", "user", "aclfile"), _USERS),
    **dict.fromkeys(("daemonize", "supervised", "pidfile"), _SUPERVISOR),
    **{
        name: f"CONFIG SET {name} {{}}"
        for name in (
            "databases",
            "maxmemory",
            "maxmemory-policy",
            "notify-keyspace-events",
            "proto-max-bulk-len",
            "client-query-buffer-limit",
            "slowlog-log-slower-than",
            "slowlog-max-len",
            "tcp-keepalive",
            "timeout",
        )
    },
}
"""A directive of redis.conf -> what replaces it. `{}` stands for its value, which no secret's entry shows."""
_OTHER_DIRECTIVES = frozenset({"bind", "port", "include", "loadmodule", "unixsocket"})
_DIRECTIVE = r"(?m)^[ \t]*([A-Za-z][\w-]*)[ \t]+([^=\s].*)"
_UNQUOTED_UNIT = r"=[ \t]*((?:[0-9][0-9.]{0,19} ?[A-Za-z]{1,12}){1,4})[ \t\r]*(?:$|[#,}])"
MAX_LISTED_DIRECTIVES = 5


def read_config_file(path: str) -> dict[str, Any]:
    """Return the tables and values of a configuration file. Raises `SettingsError`."""
    try:
        text = read_toml(path, MAX_SETTINGS_BYTES).decode()
    except OSError as error:
        raise SettingsError(f"the file {path} cannot be read: {error.strerror}") from error
    try:
        values = tomllib.loads(text)
    except ValueError as error:
        if equivalents := _redis_equivalents(text):
            raise SettingsError(
                f"the file {path} is a Redis configuration, but comity reads TOML",
                f"the equivalents are: {'; '.join(equivalents)}",
            ) from None
        raise SettingsError(
            f"the file {path} is not valid TOML: {error}{_quoting_hint(text, error)}"
        ) from error
    if is_value_too_deep(values):
        raise SettingsError(f"the file {path} cannot be read: {TOO_DEEP}")
    return values


def is_blank_file(path: str) -> bool:
    """Return whether a regular file has nothing but white space."""
    try:
        return os.path.isfile(path) and not read_toml(path, MAX_SETTINGS_BYTES).strip()
    except OSError:
        return False


def _quoting_hint(text: str, error: ValueError) -> str:
    """Return advice if the line of a TOML error has an unquoted size or duration, or else ""."""
    position = re.search(r"at line (\d+)", str(error))
    line = text.split("\n")[int(position[1]) - 1] if position else ""
    if found := re.search(_UNQUOTED_UNIT, line):
        return f'; a value with a unit needs quotes: "{found[1]}"'
    return ""


def _redis_equivalents(text: str) -> list[str]:
    """Return what replaces the directives of a redis.conf, or nothing if `text` is not one."""
    found = {name.lower(): value.strip().strip("\"'")[:200] for name, value in re.findall(_DIRECTIVE, text)}
    has_assignments = re.search(r"(?m)^[ \t]*[\w.-]+[ \t]*=", text)
    if has_assignments or found.keys().isdisjoint({*_ADVICE_BY_REDIS_DIRECTIVE, *_OTHER_DIRECTIVES}):
        return []
    directives: dict[str, list[str]] = {}
    if listening := [name for name in ("bind", "port") if name in found]:
        host = (found.pop("bind", "").split() or ["127.0.0.1"])[0].lstrip("-")
        host = bracketed({"*": "0.0.0.0", "::*": "::"}.get(host, host))  # noqa: S104
        directives[f'redis = "{host}:{found.pop("port", "6379")}"'] = listening
    for name, value in found.items():
        if name in _ADVICE_BY_REDIS_DIRECTIVE:
            directives.setdefault(_ADVICE_BY_REDIS_DIRECTIVE[name].format(value or '""'), []).append(name)
    if others := [name for name in found if name not in _ADVICE_BY_REDIS_DIRECTIVE]:
        more = len(others) - MAX_LISTED_DIRECTIVES
        listed = others[:MAX_LISTED_DIRECTIVES] + ([f"{more} more"] if more > 0 else [])
        directives["see `comity manual reference/configuration`, or leave out"] = listed
    return [f"{', '.join(names)} -> {equivalent}" for equivalent, names in directives.items()]
