"""The part of a `Source` that is the same for every server."""

import time
from abc import ABC, abstractmethod
from typing import Any

from comity.ops.transfer.connection import Command, is_error, is_unknown_command


class ServerReader(ABC):
    """Decides which error replies are raised; see `Source`."""

    @abstractmethod
    def _reply_to(self, command: Command) -> Any:
        """Return the server's reply, which may be an error."""

    def call(self, command: Command) -> Any:
        """See `Source`."""
        return _checked(self._reply_to(command))

    def call_if_known(self, command: Command) -> Any:
        """See `Source`."""
        return None if is_unknown_command(reply := self._reply_to(command)) else _checked(reply)

    def try_call(self, command: Command) -> Any:
        """See `Source`."""
        return None if is_error(reply := self._reply_to(command)) else reply

    def now_ms(self) -> int:
        """See `Source`."""
        return time.time_ns() // 1_000_000


def _checked(reply: Any) -> Any:
    if is_error(reply):
        raise reply
    return reply
