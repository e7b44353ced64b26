"""Sends the messages that a script published, after the script's writes have been committed."""

from __future__ import annotations

from collections.abc import Callable

from comity.node.clients.command_info import CommandIndex, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.groups.internal_requests import anonymous_session


class ScriptPublisher:
    """The executor of PUBLISH and SPUBLISH for scripts, on one shard or across shards."""

    def __init__(
        self,
        routes: CommandIndex,
        run_local: Callable[[Connection, CommandInfo, list[bytes]], bytes | None],
        count_receivers: Callable[[Connection, list[bytes]], int],
    ) -> None:
        self.count_receivers = count_receivers
        """Returns the number of receivers that a client's PUBLISH or SPUBLISH command would have now."""
        self._command_index = routes
        self._run_local = run_local
        # The node is the sender: the script's client may have disconnected by now.
        self._sender = anonymous_session()

    def publish(self, args: list[bytes]) -> None:
        """Run one deferred PUBLISH or SPUBLISH command and discard its reply."""
        self._run_local(self._sender, self._command_index.by_name[args[0].upper()], args)
