"""Request IDs, with which the server deduplicates retried writes. See CLIENT ONCE.

A request ID is a random client ID and a sequence number. A connection uses one client ID per replication
group, and counts from 1 in each.
"""

import secrets
import time

from comity.version import TRANSACTION_SESSION_SUFFIX

MAX_IDLE_S = 60.0
"""A client ID that has been idle this long is replaced, because servers expire idle client IDs."""
ONCE = ("CLIENT", "ONCE")
TRANSACTION_SCOPE = -1
"""Used in place of a replication group's ID to pick the request ID of a transaction, which may span
groups.
"""

RequestId = tuple[str, str, str, int]
"""The CLIENT ONCE arguments that precede a command."""


class _ClientId:
    __slots__ = ("last", "text", "used_s")

    def __init__(self) -> None:
        self.text = secrets.token_hex(8)
        """The client ID itself."""
        self.last = 0
        """The last sequence number used with it."""
        self.used_s = 0.0
        """The monotonic time of its last use."""


class RequestIds:
    """The request ID generator of one connection."""

    def __init__(self) -> None:
        self._client_id_by_group: dict[int, _ClientId] = {}

    def next(self, group: int) -> RequestId:
        """Return a new request ID for a write to this replication group."""
        now_s = time.monotonic()
        name = self._client_id_by_group.get(group)
        if name is None or now_s - name.used_s > MAX_IDLE_S:
            name = self._client_id_by_group[group] = _ClientId()
            if group == TRANSACTION_SCOPE:
                name.text += TRANSACTION_SESSION_SUFFIX
        name.last += 1
        name.used_s = now_s
        return (*ONCE, name.text, name.last)

    def reset(self) -> None:
        """Use new client IDs from now on, for example after a server has expired one."""
        self._client_id_by_group.clear()
