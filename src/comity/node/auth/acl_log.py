"""The recent authentication and permission failures that ACL LOG reports."""

from collections import deque
from collections.abc import Callable
from itertools import islice

import msgspec

from comity.node.clients.connection import Connection
from comity.node.runtime.context import NodeContext

MERGE_WINDOW_MS = 60_000
"""An identical denial within this time increments the existing entry."""
MERGE_SEARCH_DEPTH = 10
"""The number of recent entries that are searched for an identical denial."""
MAX_NAME_BYTES = 256
AUTH = "auth"
"""The denial reason for failed or missing authentication."""
DENIAL_REASONS = (AUTH, "command", "key", "channel", "database")
SLOT, READY_REPLY = "slot", "told"
"""Values of `Denial.missing` that occur only on the Redis Cluster port. They are not permission failures and
are not logged. The first means that another node owns the hash slot, the second that `Denial.name` holds the
complete reply.
"""


class Entry(msgspec.Struct, eq=False):
    """One entry of ACL LOG: a denied command or failed login, or several identical ones."""

    number: int
    """The entry ID. IDs count up from 0 when the node starts."""
    reason: str
    """auth, command, key, channel or database."""
    context: str
    """toplevel, multi or lua."""
    name: bytes
    """The name of what was denied, such as a command, key or channel; `AUTH` for a failed login."""
    user: bytes
    created_ms: int
    updated_ms: int
    client: str = ""
    """The CLIENT LIST line of the most recent client that was denied."""
    count: int = 1


class AclLog:
    """A bounded log of denials, newest first."""

    def __init__(self, context: NodeContext, describe: Callable[[Connection], str]) -> None:
        self.describe_client = describe
        """Returns a connection's line of CLIENT LIST."""
        self.context = context
        self.entries: deque[Entry] = deque()
        self.counts = dict.fromkeys(DENIAL_REASONS, 0)
        """The number of denials by reason since this node started."""
        self._next_entry_id = 0

    def add(
        self,
        connection: Connection,
        reason: str,
        context: str,
        name: bytes,
        user: bytes,
        *,
        client: str = "",
        count: int = 1,
    ) -> None:
        """Record `count` denials, merging them into a recent identical entry if there is one. `client`
        replaces the description of the connection.
        """
        self.counts[reason] += count
        limit, now_ms = self.context.settings.number("acllog-max-len"), self.context.wall_ms
        if not limit:
            return
        name, client = name[:MAX_NAME_BYTES], client or self.describe_client(connection)
        for entry in list(islice(self.entries, MERGE_SEARCH_DEPTH)):
            same = (entry.reason, entry.context, entry.name, entry.user) == (reason, context, name, user)
            if same and now_ms - entry.updated_ms <= MERGE_WINDOW_MS:
                entry.count += count
                entry.updated_ms, entry.client = now_ms, client
                self.entries.remove(entry)
                self.entries.appendleft(entry)
                return
        self.entries.appendleft(
            Entry(self._next_entry_id, reason, context, name, user, now_ms, now_ms, client, count)
        )
        self._next_entry_id += 1
        while len(self.entries) > limit:
            self.entries.pop()
