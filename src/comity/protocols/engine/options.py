"""The options of a keyspace in an external backend."""

import re
from urllib.parse import unquote

import msgspec

URL = re.compile(r"[a-z][a-z0-9]*://[!-~]{1,1000}")
"""The pattern of a well-formed backend URL."""
PASSWORD = re.compile(r"://[^/:]*:.*@|(password|secret)\s*=", re.IGNORECASE)
"""The pattern of a password or secret embedded in a URL."""
EXAMPLES = "etcd://host:2379 or postgresql://user@host/database"
IN_PLACE_OPTIONS = frozenset({"in_flight"})
"""The options that say nothing about the stored rows, and so change without a migration."""


def has_password(url: str) -> bool:
    """Return True if `url` appears to contain a password or secret."""
    head = url if len(url) <= 1100 else f"{url[:1100]}@"  # The truncated part may have the "@".
    return any(PASSWORD.search(text) for text in (head, unquote(head)))


class EngineOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a keyspace in an external backend."""

    url: str = ""
    """The address of the backend, which is required. Its scheme selects the driver."""
    in_flight: int = 2
    """The limit on a node's concurrent backend calls per shard. Further commands join the next call."""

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
