"""Names the users, settings and modules of a running source that the destination lacks.

An import copies none of them. The destination has its own users, and a setting may not suit it.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import redis

from comity.formats.resp import as_mapping
from comity.ops.transfer.connection import is_error, is_unknown_command

Call = Callable[..., Any]
"""Sends a command, and returns its reply, which may be an error."""
NOTIFICATIONS = b"notify-keyspace-events"
DEFAULTS = {
    NOTIFICATIONS: b"",
    b"maxmemory": b"0",
    b"maxmemory-policy": b"noeviction",
    b"timeout": b"0",
    b"proto-max-bulk-len": b"536870912",
    b"busy-reply-threshold": b"5000",
}
"""The settings that applications notice, with the values that Redis gives them."""
KEY_MODULES = frozenset({b"bf", b"json", b"lua", b"rejson", b"search", b"timeseries", b"vectorset"})
"""The modules whose data an import either copies or lists as rejected."""


class Setup(NamedTuple):
    """What a server has besides data."""

    users: set[bytes] | None
    """None if the server does not tell. The default user counts only if it has a password."""
    settings: dict[bytes, bytes]
    """Those of `DEFAULTS` that the server tells."""
    modules: set[bytes]

    @classmethod
    def of(cls, call: Call) -> Setup:
        """Ask a server."""
        settings: dict[bytes, bytes] = {}
        for name in DEFAULTS:
            settings |= as_mapping(_listed(call(b"CONFIG", b"GET", name)))
        modules = {as_mapping(each)[b"name"].lower() for each in _listed(call(b"MODULE", b"LIST"))}
        if is_error(rules := call(b"ACL", b"LIST")):
            return cls(set() if is_unknown_command(rules) else None, settings, modules)
        users = {words[1] for words in map(bytes.split, _listed(rules)) if not _is_open_default(words)}
        return cls(users, settings, modules)

    def missing_from(self, call: Call) -> list[str]:
        """Return a description of each thing that another server is not known to have."""
        other = Setup(None, {}, set())
        with suppress(redis.RedisError):
            other = Setup.of(call)
        found = [
            "the password of user 'default'" if name == b"default" else f"user {_quoted(name)}"
            for name in sorted((self.users or set()) - (other.users or set()))
        ]
        for name, default in DEFAULTS.items():
            value = self.settings.get(name, default)
            if value != default and not _is_same(name, value, other.settings.get(name, default)):
                found.append(f"setting {name.decode()} {_quoted(value)}")
        modules = sorted(self.modules - KEY_MODULES - other.modules)
        found += [f"module {_quoted(name)}, with any data that it keeps outside keys" for name in modules]
        if self.users is None:
            found.append("any users, which the source does not list without ACL LIST")
        if not self.settings:
            found.append("any settings, which the source does not list without CONFIG GET")
        return found


def _listed(reply: Any) -> list[Any]:
    return reply if isinstance(reply, list) else []


def _is_open_default(words: list[bytes]) -> bool:
    return words[1] == b"default" and (b"nopass" in words or b"off" in words)


def _is_same(name: bytes, value: bytes, other: bytes) -> bool:
    """Servers order the classes of notifications differently."""
    return set(value) == set(other) if name == NOTIFICATIONS else value == other


def _quoted(name: bytes) -> str:
    return repr(name)[1:]
