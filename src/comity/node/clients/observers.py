"""Where a command begins: it is counted as a call, shown to MONITOR, and audited. `accounting` has its end.

A command is observed when it is first accepted, and a retry undoes nothing. Retried commands return to the
head of their queue and new ones join its end, so one number tells them apart: `Connection.unobserved`. It
holds even if a command returns in another form, or in parts.

A shortcut that only counts may be taken only while `ClientManager.watches_commands` is false.
"""

from collections.abc import Iterable

from comity.node.clients.audit import COMMAND, AuditTrail
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.command_stats import CommandStats
from comity.node.clients.connection import Connection
from comity.node.clients.monitor import Monitor
from comity.node.clients.probe_traffic import is_probe_command
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import APPLIED


class Observers:
    """Reports each command once to a node's statistics, monitors and audit log."""

    def __init__(self, stats: CommandStats, monitor: Monitor, audit: AuditTrail) -> None:
        self._stats, self._monitor, self._audit = stats, monitor, audit

    def on_accepted(self, request: ClientRequest) -> None:
        """Observe the commands of a request that has just left its queue, except those that are retried."""
        connection = request.connection
        if not (count := connection.mark_observed()):
            request.is_retry = True
            return
        if connection.is_uncounted:
            if connection.is_subrequest:
                return
            self._reveal_false_probe(request, count)
        elif request.count == 1 and request.level != APPLIED:  # All covered reads have the `info` of GET.
            request.info.calls += 1
        else:
            self.count_last(request, count)
        if self._monitor.monitors or self._audit.audited_commands:
            self.show(request, request.commands[-count:])

    def _reveal_false_probe(self, request: ClientRequest, count: int) -> None:
        """Count a client from now on if it has named itself as the probe, but sends other commands."""
        if request.connection.number > 0 and not all(map(is_probe_command, request.commands)):
            request.connection.count_traffic(True)
            self._stats.metrics.probe_connections -= 1
            self.count_last(request, count)

    def show(self, request: ClientRequest, commands: list[list[bytes]]) -> None:
        """Pass a request's new commands to MONITOR and the audit log."""
        if self._monitor.monitors and not request.connection.is_uncounted:
            self._monitor.broadcast(request, commands)
        if self._audit.audited_commands:
            self._audit.record_commands(request, commands)

    def on_script_commands(self, connection: Connection, records: Iterable[str]) -> None:
        """Audit a run that is about to be submitted or returned; see `AuditTrail.note_script_command`.

        A conflict may still repeat the run. But waiting for the commit would omit the writes whose outcome
        this node never learns.
        """
        for what in records:
            self._audit.record_for_connection(connection, COMMAND, what)

    def hide_probe(self, connection: Connection) -> None:
        """Leave a connection of the consistency probe out of the statistics, including its HELLO."""
        connection.count_traffic(False)
        self._stats.metrics.probe_connections += 1
        self._stats.index.by_name[b"HELLO"].calls -= 1

    # -- counting

    def count_last(self, request: ClientRequest, count: int) -> None:
        """Count the last `count` commands of a request."""
        if request.is_uniform:
            request.info.calls += count
        else:
            for info, times in self._stats.by_command(request.commands[-count:]):
                info.calls += times

    def count_dequeued(self, connection: Connection, info: CommandInfo) -> None:
        """Count the command that a shortcut has just taken from a queue, unless it is retried."""
        if connection.mark_observed():
            info.calls += 1

    def count_direct(self, infos: Iterable[CommandInfo], times: int) -> None:
        """Count commands that were never queued, and so cannot be retries."""
        for info in infos:
            info.calls += times
