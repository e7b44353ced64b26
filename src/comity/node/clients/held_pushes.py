"""Holds the messages of subscriptions and MONITOR while a node has no ACL lease.

Their user may have been deleted meanwhile. Closing the connections instead would lose messages at each slow
election, and dropping the messages would hide that loss.

A published message is also held while it is doubtful: the node may have missed an earlier one.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.clients.connection import SENTINEL, Connection

MAX_HELD_BYTES = 8 << 20
"""A client for which more is held is closed. The subscribers of a channel share each message."""


@dataclass
class _Held:
    messages: list[tuple[bytes, Callable[[], bool]]] = field(default_factory=list)
    size: int = 0
    is_doubtful: bool = False


class HeldPushes:
    """Sends the messages that need a permission, or holds them from `hold` until `release`."""

    def __init__(
        self, push: Callable[[Connection, bytes], None], close: Callable[[Connection], None]
    ) -> None:
        self._push, self._close = push, close
        self.is_holding = False
        self.has_doubts = False
        self._held: dict[Connection, _Held] = {}

    def push(
        self, connection: Connection, message: bytes, is_wanted: Callable[[], bool], is_doubtful: bool = False
    ) -> None:
        """Send or hold a message. `is_wanted` returns whether the client still has its subscription."""
        if not (self.is_holding or is_doubtful or connection in self._held) or connection.role == SENTINEL:
            self._push(connection, message)
        elif not connection.closing:
            held = self._held.setdefault(connection, _Held())
            connection.call_on_close(self._forget)
            held.messages.append((message, is_wanted))
            held.size += len(message)
            held.is_doubtful |= is_doubtful
            self.has_doubts |= is_doubtful
            if held.size > MAX_HELD_BYTES:
                self._forget(connection)
                self._close(connection)

    def has_messages(self, connection: Connection) -> bool:
        """Return whether messages wait for a client."""
        return connection in self._held

    def hold(self) -> None:
        """Hold all further messages."""
        self.is_holding = True

    def release(self) -> None:
        """End `hold`."""
        self.is_holding = False
        self._send_free()

    def settle_doubts(self) -> None:
        """Stop holding messages for being doubtful. The subscribers that have missed one must be closing."""
        self.has_doubts = False
        for held in self._held.values():
            held.is_doubtful = False
        if not self.is_holding:
            self._send_free()

    def _send_free(self) -> None:
        for connection in [each for each, held in self._held.items() if not held.is_doubtful]:
            for message, is_wanted in self._held.pop(connection).messages:
                if is_wanted():
                    self._push(connection, message)

    def _forget(self, connection: Connection) -> None:
        self._held.pop(connection, None)
