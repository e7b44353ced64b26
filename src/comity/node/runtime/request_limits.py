"""The limits on a client's request and transaction: those of CONFIG SET, or else of the node's `bounds`."""

from comity.formats.requests import RequestParser
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.dynamic_config import DynamicConfig
from comity.store.limits import ELEMENTS_SETTING, MAX_ELEMENTS, MAX_STORED_BYTES, MAX_STRING_BYTES

ROOM_AROUND_VALUE_BYTES = 1 << 20
"""The room for the other arguments of a request that has a value of the maximum size."""


class RequestLimits:
    """The request limits that are in force on one node."""

    def __init__(self, bounds: NodeLimits, settings: DynamicConfig) -> None:
        self._bounds = bounds
        self._settings = settings
        settings.watch(self._configure)

    def _configure(self) -> None:
        bounds, number = self._bounds, self._settings.number
        value_bytes, buffer_bytes = number("proto-max-bulk-len"), number("client-query-buffer-limit")
        room = value_bytes and value_bytes + ROOM_AROUND_VALUE_BYTES
        max_elements = number(ELEMENTS_SETTING)
        self.logged = value_bytes, 0 if max_elements == MAX_ELEMENTS else max_elements
        """The limits that a leader logs: `Proposal.string_bytes` and `Proposal.max_elements`."""
        self.value_bytes = value_bytes or min(MAX_STRING_BYTES, buffer_bytes or bounds.request_bytes)
        """The longest argument."""
        self.request_bytes = buffer_bytes or max(bounds.request_bytes, room)
        self.transaction_bytes = buffer_bytes or max(bounds.transaction_bytes, room)
        self.transaction_commands = number("comity-transaction-commands") or bounds.transaction_commands
        self.extra_bytes = max(0, self.request_bytes - bounds.request_bytes)
        """How far CONFIG SET has raised the size of a request. The node's buffers grow by as much, so that
        such a request and its reply fit.
        """

    def reply_room(self, buffered_bytes: int) -> int:
        """Return how long the next reply may be, for a request that is proxied or spans shards and already
        has `buffered_bytes` of replies. There is room for one value of the largest size among small replies.
        """
        limit = self._bounds.connection_output_bytes
        small = limit // 64
        if buffered_bytes <= small:
            return max(limit, self.request_bytes)
        if buffered_bytes > limit:
            return min(small, self.request_bytes - buffered_bytes)
        return limit - buffered_bytes

    def pipeline_reply_room(self, buffered_bytes: int) -> int:
        """Like `reply_room`, for several commands that have been executed. Their replies may fill the largest
        message.
        """
        return max(MAX_STORED_BYTES - buffered_bytes, self.reply_room(buffered_bytes))

    def allows_transaction(self, commands: int, size_bytes: int) -> bool:
        """Return whether a transaction may queue this much."""
        return commands <= self.transaction_commands and size_bytes <= self.transaction_bytes

    def apply_to(self, parser: RequestParser) -> None:
        """Give the parser of an authenticated connection these limits."""
        parser.set_limits(
            self.request_bytes,
            self._bounds.request_arguments,
            unauthenticated=False,
            max_value_bytes=self.value_bytes,
        )

    def as_settings(self) -> dict[str, str]:
        """Return the limits under the names of their settings, for CONFIG GET."""
        return {
            "proto-max-bulk-len": str(self.value_bytes),
            "client-query-buffer-limit": str(self.request_bytes),
            "comity-transaction-commands": str(self.transaction_commands),
        }
