"""The functions that end a request by giving its replies to the connection."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from comity.formats.skipped_requests import SkippedRequest
from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.command_stats import NULL_REPLIES, has_error
from comity.node.clients.connection import Connection, answer_at_once
from comity.node.clients.plain_replies import deliver_one, deliver_plain, single_commands
from comity.node.clients.request import ClientRequest
from comity.node.clients.wording import naming_database, reworded, reworded_within
from comity.node.runtime.errors import (
    INDETERMINATE,
    LOADING_REPLIES,
    NOT_EXECUTED_PREFIXES,
    TIMEOUT_PREFIXES,
)
from comity.node.runtime.metrics import Histogram

if TYPE_CHECKING:
    from comity.node.clients.manager import ClientManager

_NO_HISTOGRAM = Histogram()
_is_plain = attrgetter("connection.is_plain")


class Delivery:
    """Ends the requests of a `ClientManager`, which offers these methods as its own."""

    def __init__(self, clients: ClientManager) -> None:
        self.clients = clients
        self.context = clients.context
        self.accounting = clients.accounting
        self.monitor = clients.monitor
        self.output_room = clients.output_room
        self._get = clients.command_index.by_name[b"GET"]
        """The metadata of GET, whose hits and misses are counted on a fast path."""

    def answer(
        self,
        connection: Connection,
        reply: bytes,
        rejected: CommandInfo | None = None,
        args: Sequence[bytes] = (),
    ) -> None:
        """Reply to a command immediately. The connection must have no earlier command outstanding.

        Pass the command as `rejected` if it was rejected before execution. Its `args` describe a failure.
        """
        if connection.recording is not None:
            is_uncertain = reply[:1] == b"-" and connection.may_have_executed(args)
            connection.recording.on_reply(INDETERMINATE if is_uncertain else reply)
        if self.clients.outage.is_active and self.clients.outage.hides(connection, reply):
            self.clients.outage.on_rejected(connection, args, reply)
            return
        if connection.executing_commands:
            self.accounting.count_transaction(connection, reply)
        if not connection.count_reply():
            if connection.closing:
                self.clients.close(connection)
            return
        if reply[:1] == b"-":
            if reply in LOADING_REPLIES and connection.number > 0 and not isinstance(args, SkippedRequest):
                self._skip_queued_commands(connection, reply)
            if connection.may_have_executed(args):
                reply = INDETERMINATE
            rejected = rejected and self.clients.command_index.counted_as(rejected, args)
            name = rejected.label if rejected else connection.last_command
            self.clients.sampler.on_error(connection, name, self.context.now_ns, reply, args)
            if not connection.is_uncounted:
                self.clients.failures.add(connection, args, reply, name)
                self.context.metrics.error(reply)
                if rejected:
                    rejected.rejected += 1
                elif info := self.clients.command_index.find(connection.last_command.encode()):
                    info.failed += 1
            # Only real clients get reworded errors. Peers compare the original bytes.
            if connection.number in self.clients.connections:
                reply = reworded(reply)
        tracking = connection.subscriber.tracking
        if (
            tracking is not None
            and connection.multi.commands is None
            and not connection.last_command.startswith("client")
        ):
            tracking.caching = None  # CLIENT CACHING applies to one command only.
        self.clients.send(connection, reply)

    def deliver(self, requests: Sequence[ClientRequest], replies: list[bytes]) -> None:
        """Deliver the replies to several requests. `replies` has one item for each command, in order."""
        if self.output_room.is_full:
            requests, replies = self._without_large_reads(requests, replies)
        context, slow_ns = self.context, self.monitor.threshold_ns
        if len(replies) == 1 and deliver_one(
            requests[0], replies[0], self.clients.plain_replies, context, slow_ns
        ):
            return
        now, metrics = context.now_ns, context.metrics
        position = 0
        failed = has_error(replies)
        if not requests:
            return
        # Observe the whole batch once, with the latency of its oldest request.
        group_id, batch_ns = requests[0].connection.group_id, now - requests[0].arrived_ns
        group_histogram = metrics.group_histogram(group_id)
        group_histogram.observe(batch_ns, len(replies))
        group_histogram.failed += sum([reply[:1] == b"-" for reply in replies]) if failed else 0
        if not failed and any(map(_is_plain, requests)):
            if len(requests) != len(replies):
                deliver_plain(
                    *single_commands(requests, replies),
                    self.clients.plain_replies,
                    self.clients.stats,
                    now,
                    self.monitor,
                    self.clients.sampler,
                )
            elif deliver_plain(
                requests,
                replies,
                self.clients.plain_replies,
                self.clients.stats,
                now,
                self.monitor,
                self.clients.sampler,
            ):
                return
        info, histogram = None, _NO_HISTOGRAM
        plain_get = inspects = False
        several = len(requests) > 1
        for request in requests:
            start, position = position, position + request.count
            if request.connection.is_own:
                metrics.observe_own(group_id, batch_ns, replies[start:position] if several else replies)
            if request.done:
                continue
            request.done = True
            own_replies = replies[start:position] if several else replies
            if failed:
                own_replies = naming_database(getattr(request.executor, "keyspace_name", ""), own_replies)
            if request.finish is not None:
                finished = request.finish(own_replies)
                if finished is None:
                    continue
                own_replies = finished
            connection = request.connection
            connection.finish(request.count)
            if connection.pace.commands:
                self.clients.pacing.release(connection)
            if failed and any(reply.startswith(TIMEOUT_PREFIXES) for reply in own_replies):
                connection.on_waited()
            if failed and connection.number > 0 and own_replies and own_replies[-1] in LOADING_REPLIES:
                self._skip_queued_commands(connection, own_replies[-1])
            if failed and connection.maybe_executed:
                own_replies = _doubting_rejections(request, own_replies)
            if connection.recording is not None:
                connection.recording.on_reply(own_replies[0])
            if connection.reply_filter is not None:
                if (filtered := connection.reply_filter(request, own_replies[0])) is None:
                    continue
                own_replies = [filtered, *own_replies[1:]]
            if (
                self.clients.outage.is_active
                and has_error(own_replies)
                and self._hide_outage(request, own_replies)
            ):
                continue
            if (
                failed or request.finish is not None or request.info.has_nested_replies
            ) and connection.number in self.clients.connections:
                own_replies = list(
                    map(reworded_within if request.info.has_nested_replies else reworded, own_replies)
                )
            connection.add_replies(own_replies)
            # Commands that nodes send each other are not client traffic.
            if not (connection.is_internal or connection.is_uncounted):
                took_ns = now - request.arrived_ns
                if request.info is not info:
                    info = request.info
                    histogram = metrics.histogram(info.label)
                    plain_get = info is self._get and not failed
                    inspects = failed or info.looks_up_keys or info.has_nested_replies
                if connection.is_own:
                    self.accounting.count_replies(request, own_replies, failed)
                elif request.count > 1:
                    if request.is_uniform:
                        histogram.observe(took_ns, request.count)
                    else:
                        self.clients.stats.observe_pipeline(request.commands[: request.count], took_ns)
                    if inspects or not request.is_uniform:
                        self.accounting.count_replies(request, own_replies, failed)
                else:
                    histogram.observe(took_ns)
                    if plain_get and connection.number > 0:
                        if own_replies[0] in NULL_REPLIES:
                            metrics.keyspace_misses += 1
                        else:
                            metrics.keyspace_hits += 1
                    elif inspects:
                        self.accounting.count_replies(request, own_replies, failed)
                if took_ns >= slow_ns and not connection.is_subrequest:
                    self.monitor.record_latency([request], took_ns)
                    self.clients.sampler.on_slow(request)
            if not connection.closed:
                if connection.subscriber.tracking is not None:
                    self.clients.on_tracked_reply(
                        connection, request.commands, request.count if request.mode == LOG else 0
                    )
                self.clients.on_answered(connection)

    def answer_reads(self, request: ClientRequest, group_id: int, replies: list[bytes]) -> None:
        """Deliver the replies to reads served synchronously, and requeue the reads that have no reply."""
        connection, commands = request.connection, request.commands
        connection.move_to(group_id)
        if self.output_room.is_full and self.clients.wait_for_room(connection, commands, replies):
            return
        self.context.metrics.local_reads += len(commands)
        self.clients.read_bytes += sum(map(len, replies))
        failed = has_error(replies)
        if not connection.is_uncounted:
            if failed:
                self.clients.stats.count_errors(connection, None, commands, replies)
            if connection.number > 0:
                self.clients.stats.count_lookups(connection.database, commands, replies, failed)
        if failed and connection.number in self.clients.connections:
            replies = list(map(reworded, replies))
        connection.add_replies(replies)
        if connection.subscriber.tracking is not None:
            self.clients.on_tracked_reply(connection, commands[: len(replies)], 0)
        connection.schedule_flush(self.clients.connections_to_flush)
        if len(replies) < len(commands):
            self.clients.defer_reads(connection, commands[len(replies) :])

    def answer_direct_reads(
        self, requests: list[ClientRequest], group_id: int, commands: list[list[bytes]], replies: list[bytes]
    ) -> None:
        """Deliver the replies to reads that `DirectDispatch` has submitted and that were served
        synchronously. Each request has one command. Those beyond the end of `replies` are requeued.
        """
        if len(replies) < len(requests) or has_error(replies) or self.output_room.is_full:
            for at, request in enumerate(requests):
                self.answer_reads(request, group_id, replies[at : at + 1])
            return
        self.context.metrics.local_reads += len(replies)
        self.clients.read_bytes += sum(map(len, replies))
        self.clients.stats.count_lookups(requests[0].connection.database, commands, replies, False)
        answer_at_once(requests, replies, self.clients.plain_replies, self.clients.connections_to_flush)

    def _hide_outage(self, request: ClientRequest, replies: list[bytes]) -> bool:
        """If `Outage` hides one of the replies, deliver those before it, pass on the rest and return True."""
        connection = request.connection
        start = next(
            (at for at, reply in enumerate(replies) if self.clients.outage.hides(connection, reply)), None
        )
        if start is None:
            return False
        if start:
            connection.add_replies(list(map(reworded_within, replies[:start])))
            if connection.subscriber.tracking is not None:
                self.clients.on_tracked_reply(connection, request.commands[:start], 0)
        held = len(connection.held_commands)
        self.clients.outage.on_failed(request, replies, start)
        if not connection.is_uncounted:
            self.clients.stats.add_calls(connection.held_commands[held:], -1)
        if not connection.closed:
            self.clients.on_answered(connection)
        return True

    def _without_large_reads(
        self, requests: Sequence[ClientRequest], replies: list[bytes]
    ) -> tuple[list[ClientRequest], list[bytes]]:
        """Make the large reads among answered requests wait for room. Return the others and their replies."""
        kept_requests, kept_replies, position = [], [], 0
        for request in requests:
            own = replies[position : position + request.count] if len(requests) > 1 else replies
            position += request.count
            if self.clients.may_wait_for_room(request) and self.clients.wait_for_room(
                request.connection, request.commands[: request.count], own
            ):
                request.done = True
            else:
                kept_requests.append(request)
                kept_replies += own
        return kept_requests, kept_replies

    def _skip_queued_commands(self, connection: Connection, error: bytes) -> None:
        """After LOADING, reject the queued commands that read or change data too, even if their groups are
        ready. redis-py takes that error for a lost connection, and sends its whole pipeline again.

        The commands that set the connection's state still run, so a transaction among them aborts.
        """

        def skipped(args: list[bytes]) -> list[bytes]:
            info = self.clients.command_index.find(args[0])
            if info.accesses_data(args) if info else self.clients.command_index.unsupported_reason(args[0]):
                is_uncertain = connection.may_have_executed(args)
                return SkippedRequest(INDETERMINATE if is_uncertain else error, args[0])
            return args

        connection.uncover_reads()
        connection.rewrite_queue(skipped)


def _doubting_rejections(request: ClientRequest, replies: list[bytes]) -> list[bytes]:
    """Return `replies`, with the rejection of a command that may have run before changed to indeterminate."""
    may_have_executed = request.connection.may_have_executed
    uncertain = {position for position, args in enumerate(request.commands) if may_have_executed(args)}
    return [
        INDETERMINATE if position in uncertain and reply.startswith(NOT_EXECUTED_PREFIXES) else reply
        for position, reply in enumerate(replies)
    ]
