"""Accounts for answered requests: latency histograms, hits, errors, the slow log and slow traces.

Every function that ends a request reports here, after it has given the replies to the connection. The latency
of a command ends at the driver's clock, because `NodeContext.now_ns` stands still while commands execute.
A transaction is timed as its EXEC, and a blocking command as its last attempt. A rejection is not timed.
"""

from collections.abc import Sequence
from itertools import chain, groupby
from operator import attrgetter

from comity.node.clients.command_info import CommandInfo, without_once
from comity.node.clients.command_stats import NULL_REPLIES, CommandStats
from comity.node.clients.connection import Connection
from comity.node.clients.monitor import Monitor
from comity.node.clients.request import ClientRequest
from comity.node.clients.trace_sampler import TraceSampler
from comity.node.runtime.context import NodeContext

_name_and_arrival = attrgetter("info", "arrived_ns", "earlier_ns")
_commands, _connection = attrgetter("commands"), attrgetter("connection")
_is_own = attrgetter("connection.is_own")


class Accounting:
    """Updates a node's statistics when a request ends."""

    def __init__(
        self, context: NodeContext, stats: CommandStats, monitor: Monitor, sampler: TraceSampler
    ) -> None:
        self.context, self.stats, self.monitor, self.sampler = context, stats, monitor, sampler
        self.metrics, self._clock = context.metrics, context.timeout_extension

    def on_group_replied(
        self, group_id: int, requests: Sequence[ClientRequest], replies: list[bytes], failed: bool
    ) -> None:
        """Count a batch for its group, with the latency of the oldest request. This includes the replies
        that no client gets, such as those to the parts of a command.
        """
        took_ns = self._clock.read_clock_ns() - requests[0].arrived_ns
        histogram = self.metrics.group_histogram(group_id)
        histogram.observe(took_ns, len(replies))
        if failed:
            histogram.failed += sum([reply[:1] == b"-" for reply in replies])
        if any(map(_is_own, requests)):
            end = 0
            for request in requests:
                start, end = end, end + request.count
                if request.is_own:
                    self.metrics.observe_own(group_id, took_ns, replies[start:end])

    def on_answered(self, request: ClientRequest, replies: list[bytes], failed: bool) -> None:
        """Account for the first commands of a request, one for each reply. `failed` says that some replies
        may be errors.
        """
        connection, info = request.connection, request.info
        if connection.is_internal or connection.is_uncounted or not replies:
            return
        count = len(replies)
        commands = (request.as_sent or request.commands)[:count]
        if commands and commands[0][0].lower() != info.label.encode():
            # The request is the rest of a pipeline, or its command is wrapped or in an internal form.
            info = self.stats.index.find(without_once(commands[0])[0]) or info
        is_mixed = count > 1 and not request.is_uniform
        if failed:
            self.stats.count_errors(connection, info, commands, replies)
            if replies[0][:1] == b"-" and not request.follows_traced:
                args = commands[0] if commands else ()
                self.sampler.on_error(connection, info.label, request.arrived_ns, replies[0], args)
        if connection.executing_commands:
            self.stats.count_transaction(connection, connection.end_exec(), replies[0])
        elif (is_mixed or info.looks_up_keys) and connection.number > 0:  # Else the sender's node counts.
            self.stats.count_lookups(connection.database, commands, replies, failed)
        if connection.is_subrequest:
            return
        took_ns = self._clock.read_clock_ns() - request.arrived_ns + request.earlier_ns
        if not connection.is_own:
            if is_mixed:
                self.stats.observe_pipeline(commands, took_ns)
            else:
                self.metrics.histogram(info.label).observe(took_ns, count)
        if took_ns >= self.monitor.threshold_ns:
            self.monitor.record_latency([request], count, took_ns)
            self.sampler.on_slow(request, info)

    def on_untimed_error(
        self, connection: Connection, error: bytes, rejected: CommandInfo | None, args: Sequence[bytes]
    ) -> None:
        """Count an error for a command that has not run. For the arguments, see `Delivery.answer`."""
        index = self.stats.index
        rejected = rejected and index.counted_as(rejected, args)
        name = rejected.label if rejected else connection.last_command
        connection.end_exec()
        self.sampler.on_error(connection, name, self.context.now_ns, error, args)
        if not connection.is_uncounted:
            self.stats.failures.add(connection, args, error, name)
            self.metrics.error(error)
            if rejected:
                rejected.rejected += 1
            elif info := index.find(name.encode()):
                info.failed += 1

    # -- shortcuts for plain connections, whose requests have one command and no error

    def on_plain_answered(self, requests: Sequence[ClientRequest], replies: list[bytes]) -> None:
        """Like `on_answered`, once for all commands that have the same name and arrived together."""
        now_ns, end = self._clock.read_clock_ns(), 0
        for (info, arrived_ns, earlier_ns), group in groupby(requests, _name_and_arrival):
            alike, took_ns = list(group), now_ns - arrived_ns + earlier_ns
            start, end = end, end + len(alike)
            self.metrics.histogram(info.label).observe(took_ns, end - start)
            if info.looks_up_keys:
                commands = list(chain.from_iterable(map(_commands, alike)))
                self.stats.count_lookups(alike[0].connection.database, commands, replies[start:end], False)
            elif info.has_nested_replies:
                for connection, reply in zip(map(_connection, alike), replies[start:end], strict=True):
                    self.stats.count_transaction(connection, connection.end_exec(), reply)
            if took_ns >= self.monitor.threshold_ns:
                self._on_plain_slow(alike, took_ns)

    def on_lone_answered(self, request: ClientRequest, reply: bytes, group_id: int) -> None:
        """Do `on_group_replied` and `on_answered` for a batch of one, without `has_inspected_reply`."""
        info, metrics = request.info, self.metrics
        took_ns = self._clock.read_clock_ns() - request.arrived_ns + request.earlier_ns
        if info.looks_up_keys:
            if reply in NULL_REPLIES:
                metrics.keyspace_misses += 1
            else:
                metrics.keyspace_hits += 1
        metrics.observe_one(info.label, group_id, took_ns)
        if took_ns >= self.monitor.threshold_ns:
            self._on_plain_slow([request], took_ns)

    def _on_plain_slow(self, requests: list[ClientRequest], took_ns: int) -> None:
        self.monitor.record_latency(requests, 1, took_ns)
        if self.sampler.wants_slow():
            for request in requests:
                self.sampler.on_slow(request)
                self.sampler.on_reply(request.connection)  # No flush follows that would end the span.
