"""Accounts for answered requests."""

from __future__ import annotations

from comity.node.clients.command_stats import CommandStats
from comity.node.clients.connection import Connection
from comity.node.clients.monitor import Monitor
from comity.node.clients.request import ClientRequest
from comity.node.clients.trace_sampler import TraceSampler
from comity.node.runtime.context import NodeContext


class Accounting:
    """Updates a node's statistics when a request ends."""

    def __init__(
        self, context: NodeContext, stats: CommandStats, monitor: Monitor, sampler: TraceSampler
    ) -> None:
        self.context, self.stats, self.monitor, self.sampler = context, stats, monitor, sampler

    def count_replies(self, request: ClientRequest, replies: list[bytes], failed: bool) -> None:
        """Count the errors, hits and misses in a request's replies. With `failed`, there may be errors."""
        connection = request.connection
        if failed:
            self.stats.count_errors(connection, request.info, request.commands, replies)
            if replies[0][:1] == b"-" and not request.follows_traced:
                args = request.commands[0] if request.commands else ()
                self.sampler.on_error(connection, request.info.label, request.arrived_ns, replies[0], args)
        if connection.executing_commands:
            self.count_transaction(connection, replies[0])
        elif connection.number > 0:  # The node that has proxied a read counts its keys.
            self.stats.count_lookups(connection.database, request.commands, replies, failed)

    def count_transaction(self, connection: Connection, reply: bytes) -> None:
        """Count the commands within EXEC."""
        self.stats.count_transaction(connection, connection.end_exec(), reply)
