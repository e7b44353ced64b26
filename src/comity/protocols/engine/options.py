"""The options of a keyspace in another engine."""

from __future__ import annotations

import re
from urllib.parse import unquote

import msgspec

URL = re.compile(r"[a-z][a-z0-9]*://[!-~]{1,1000}")
PASSWORD = re.compile(r"://[^/:]*:.*@|(password|secret)\s*=", re.IGNORECASE)
EXAMPLES = "etcd://host:2379 or postgresql://user@host/database"


def has_password(url: str) -> bool:
    """Whether it looks so."""
    head = url if len(url) <= 1100 else f"{url[:1100]}@"  # A token may end in what is not looked at.
    return any(PASSWORD.search(text) for text in (head, unquote(head)))


class EngineOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """url: of the engine; its scheme names the driver. in_flight: calls that a node has under way for one
    shard; commands that come meanwhile gather for the next."""

    url: str = ""
    in_flight: int = 2

    def __post_init__(self) -> None:
        if has_password(self.url):
            raise ValueError(
                "the URL contains a password, which any user who can list keyspaces would see; set it on "
                "each node in ~/.pgpass or ETCDCTL_PASSWORD instead"
            )
        if self.url and not URL.fullmatch(self.url):
            raise ValueError(f"the URL must look like {EXAMPLES}")
        if not 1 <= self.in_flight <= 8:
            raise ValueError(f"in_flight is {self.in_flight}; it must be 1 to 8")
