"""Limits the reads that run together with writes. Their replies cannot wait for a slow client, and the reads
cannot be repeated, because a later write may have changed their keys.
"""

from comity.node.clients.command_info import READ, CommandInfo
from comity.node.dispatch.reply_sizes import key_bytes, returns_one_element
from comity.node.groups.routing_table import RoutingTable
from comity.node.runtime.config import NodeLimits
from comity.store.command_table import keys_of

MARGIN = 32
"""Replies still fit into their buffers if they are this many times larger than estimated."""
UNKNOWN_KEY_BYTES = 32 << 10
"""The assumed size of a key that is on another node, or on a slow disk."""


class ReplyEstimate:
    """An estimate of the size of the replies to consecutive commands."""

    def __init__(self, bounds: NodeLimits, reserved_bytes: int = 0) -> None:
        """`reserved_bytes` is what other requests have, or will have, in the node's shared buffer."""
        self._max_bytes = min(
            bounds.connection_output_bytes // MARGIN, bounds.waiting_bytes // MARGIN - reserved_bytes
        )
        self._largest_write_bytes = 0
        self.total_bytes = 0

    def add(self, table: RoutingTable, info: CommandInfo, args: list[bytes]) -> bool:
        """Count the next command and return True, if the replies are still small with it."""
        if info.kind != READ:
            self._largest_write_bytes = max(self._largest_write_bytes, sum(map(len, args)))
            return True
        reads_one_element = returns_one_element(info, args)
        total = self.total_bytes
        for key in keys_of(info.command, args):
            size = key_bytes(table, key)
            if size is None:
                size = UNKNOWN_KEY_BYTES
            elif reads_one_element:
                size = min(size, UNKNOWN_KEY_BYTES)
            total += max(size, self._largest_write_bytes)
        if total > self._max_bytes:
            return False
        self.total_bytes = total
        return True
