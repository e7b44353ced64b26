"""What was refused for want of rights, lately: the log that ACL LOG shows."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import islice

import msgspec

from comity.node.clients.connection import Connection
from comity.node.runtime.context import NodeContext

ALIKE_MS = 60_000
"""What is refused again so soon counts as the same,"""
LOOKED_AT = 10
"""as long as few others were refused meanwhile."""
NAME_BYTES = 256
AUTH = "auth"
KINDS = (AUTH, "command", "key", "channel")
SLOT, TOLD = "slot", "told"
"""Nothing is missing, and nothing is remembered: another node owns the keys; or there is an answer already,
which stands where the name does. See `slots`."""


class Entry(msgspec.Struct, eq=False):
    """Something that was refused, perhaps several times."""

    number: int
    reason: str
    """auth, command, key or channel."""
    context: str
    """toplevel, multi or lua."""
    name: bytes
    """Of that command, key or channel."""
    user: bytes
    created_ms: int
    updated_ms: int
    client: str = ""
    """A line of CLIENT LIST: who it was last."""
    count: int = 1


class AclLog:
    """The newest first."""

    def __init__(self, context: NodeContext, describe: Callable[[Connection], str]) -> None:
        self.describe = describe
        """Returns a connection's line of CLIENT LIST."""
        self.context = context
        self.entries: deque[Entry] = deque()
        self.counts = dict.fromkeys(KINDS, 0)
        """By reason, since this node started."""
        self._number = 0

    def add(self, connection: Connection, reason: str, context: str, name: bytes, user: bytes) -> None:
        """Something was refused."""
        self.counts[reason] += 1
        most, now_ms = self.context.settings.number("acllog-max-len"), self.context.wall_ms
        if not most:
            return
        name, client = name[:NAME_BYTES], self.describe(connection)
        for entry in list(islice(self.entries, LOOKED_AT)):
            same = (entry.reason, entry.context, entry.name, entry.user) == (reason, context, name, user)
            if same and now_ms - entry.updated_ms <= ALIKE_MS:
                entry.count += 1
                entry.updated_ms, entry.client = now_ms, client
                self.entries.remove(entry)
                self.entries.appendleft(entry)
                return
        self.entries.appendleft(
            Entry(self._number, reason, context, name, user, now_ms, now_ms, client=client)
        )
        self._number += 1
        while len(self.entries) > most:
            self.entries.pop()
