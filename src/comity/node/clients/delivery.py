"""The functions that end a request by giving its replies to the connection."""

from collections.abc import Callable, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Protocol

from comity.formats.skipped_requests import SkippedRequest
from comity.node.clients.accounting import Accounting
from comity.node.clients.command_info import LOG, CommandIndex, CommandInfo
from comity.node.clients.command_stats import has_error
from comity.node.clients.connection import Connection
from comity.node.clients.plain import answer_at_once, answer_plain
from comity.node.clients.plain_replies import deliver_plain
from comity.node.clients.request import ClientRequest
from comity.node.clients.requeueing import Clients, Requeueing
from comity.node.clients.wording import (
    naming_database,
    naming_unsupported_option,
    reworded,
    reworded_within,
    without_quorum,
)
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import (
    GROUP_TIMEOUTS,
    INDETERMINATE,
    LOADING_REPLIES,
    NOT_EXECUTED_PREFIXES,
    TIMEOUT_PREFIXES,
)

_is_plain = attrgetter("connection.is_plain")


class Recipients(Clients, Protocol):
    """What a reply needs of `ClientManager`."""

    accounting: Accounting
    command_index: CommandIndex
    context: NodeContext
    on_tracked_reply: Callable[[Connection, list[list[bytes]], int], None]
    plain_replies: list[tuple[int, bytes]]

    def send(self, connection: Connection, reply: bytes, /) -> None:
        """Add a reply to a connection's output."""

    def close(self, connection: Connection) -> None:
        """Close a connection once its outstanding commands are answered."""


class Delivery:
    """Ends the requests of a `ClientManager`, which offers these methods as its own."""

    def __init__(self, clients: Recipients, requeueing: Requeueing) -> None:
        self.clients = clients
        self.requeueing = requeueing
        self.context = clients.context
        self.accounting = clients.accounting
        self.output_room = clients.output_room

    def answer(
        self,
        connection: Connection,
        reply: bytes,
        rejected: CommandInfo | None = None,
        args: Sequence[bytes] = (),
        executed: ClientRequest | None = None,
    ) -> None:
        """Reply to a command immediately. The connection must have no earlier command outstanding.

        Pass the command as `rejected` if it was rejected before execution, or its request as `executed` if
        it has run. Its `args` describe a failure.
        """
        if connection.recording is not None:
            is_uncertain = reply[:1] == b"-" and connection.may_have_executed(args)
            connection.recording.on_reply(INDETERMINATE if is_uncertain else reply)
        if self.clients.outage.is_active and self.clients.outage.hides(connection, reply):
            self.clients.outage.on_rejected(connection, args, reply)
            return
        is_wanted, failed = connection.count_reply(), reply[:1] == b"-"
        if failed:
            if (
                is_wanted
                and reply in LOADING_REPLIES
                and connection.number > 0
                and not isinstance(args, SkippedRequest)
            ):
                self._skip_queued_commands(connection, reply)
            if connection.may_have_executed(args):
                reply = INDETERMINATE
        if executed is not None:
            if (
                executed.info.has_nested_replies
                and not failed
                and connection.number in self.clients.connections
            ):
                reply = reworded_within(reply, connection.executing_commands)
            self.accounting.on_answered(executed, [reply], failed)
        elif failed:
            self.accounting.on_untimed_error(connection, reply, rejected, args)
        if not is_wanted:
            if connection.closing:
                self.clients.close(connection)
            return
        # Only real clients get reworded errors. Peers compare the original bytes.
        if failed and connection.number in self.clients.connections:
            reply = reworded(without_quorum(reply) if self.context.is_only_member else reply)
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
        if len(replies) == 1:
            request, reply = requests[0], replies[0]
            is_simple = reply[:1] != b"-" and not request.info.has_inspected_reply
            if is_simple and answer_plain(request, reply, self.clients.plain_replies):
                self.accounting.on_lone_answered(request, reply, request.connection.group_id)
                return
        if not requests:
            return
        failed = has_error(replies)
        self.accounting.on_group_replied(requests[0].connection.group_id, requests, replies, failed)
        if (
            not failed
            and any(map(_is_plain, requests))
            and deliver_plain(requests, replies, self.clients.plain_replies, self.accounting)
        ):
            return
        end, several = 0, len(requests) > 1
        for request in requests:
            start, end = end, end + request.count
            if not request.done:
                self._deliver_own(request, replies[start:end] if several else replies, failed)

    def _deliver_own(self, request: ClientRequest, replies: list[bytes], failed: bool) -> None:
        """Deliver the replies to one request. `failed` says that some may be errors."""
        request.done = True
        if failed:
            replies = naming_database(getattr(request.executor, "keyspace_name", ""), replies)
        if request.finish is not None:
            finished = request.finish(replies)
            if finished is None:
                return
            replies = finished
        connection = request.connection
        connection.finish(request.count)
        if connection.pace.commands:
            self.clients.pacing.release(connection)
        if failed and any(reply.startswith(GROUP_TIMEOUTS) for reply in replies):
            connection.on_timed_out(self.clients.context.now_ns)
        elif failed and any(reply.startswith(TIMEOUT_PREFIXES) for reply in replies):
            connection.on_waited()
        if failed and connection.number > 0 and replies and replies[-1] in LOADING_REPLIES:
            self._skip_queued_commands(connection, replies[-1])
        if failed and connection.maybe_executed:
            replies = _doubting_rejections(request, replies)
        if connection.recording is not None:
            connection.recording.on_reply(replies[0])
        if connection.reply_filter is not None:
            if (filtered := connection.reply_filter(request, replies[0])) is None:
                return
            replies = [filtered, *replies[1:]]
        if self.clients.outage.is_active and has_error(replies) and self._hide_outage(request, replies):
            return
        if (
            failed or request.finish is not None or request.info.has_nested_replies
        ) and connection.number in self.clients.connections:
            if self.context.is_only_member:
                replies = list(map(without_quorum, replies))
            if request.info.has_nested_replies:
                replies = list(map(reworded_within, replies, repeat(connection.executing_commands)))
            else:
                replies = list(map(reworded, replies))
            if failed and len(request.commands) >= len(replies):
                replies = list(map(naming_unsupported_option, request.commands, replies))
        connection.add_replies(replies)
        self.accounting.on_answered(
            request, replies, failed or (request.finish is not None and has_error(replies))
        )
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
        if self.output_room.is_full and self.requeueing.wait_for_room(connection, commands, replies):
            return
        self.context.metrics.local_reads += len(commands)
        self.clients.read_bytes += sum(map(len, replies))
        failed = has_error(replies)
        if failed and connection.number in self.clients.connections:
            replies = list(map(reworded, replies))
        connection.add_replies(replies)
        self.accounting.on_group_replied(group_id, [request], replies, failed)
        self.accounting.on_answered(request, replies, failed)
        if connection.subscriber.tracking is not None:
            self.clients.on_tracked_reply(connection, commands[: len(replies)], 0)
        connection.schedule_flush(self.clients.connections_to_flush)
        if len(replies) < len(commands):
            self.requeueing.defer_reads(connection, commands[len(replies) :])

    def answer_direct_reads(self, requests: list[ClientRequest], group_id: int, replies: list[bytes]) -> None:
        """Deliver the replies to reads that `DirectDispatch` has submitted and that were served
        synchronously. Each request has one command. Those beyond the end of `replies` are requeued.
        """
        if len(replies) < len(requests) or has_error(replies) or self.output_room.is_full:
            for at, request in enumerate(requests):
                self.answer_reads(request, group_id, replies[at : at + 1])
            return
        self.context.metrics.local_reads += len(replies)
        self.clients.read_bytes += sum(map(len, replies))
        answer_at_once(requests, replies, self.clients.plain_replies, self.clients.connections_to_flush)
        if len(replies) == 1 and not requests[0].info.has_inspected_reply:
            self.accounting.on_lone_answered(requests[0], replies[0], group_id)
        else:
            self.accounting.on_group_replied(group_id, requests, replies, False)
            self.accounting.on_plain_answered(requests, replies)

    def _hide_outage(self, request: ClientRequest, replies: list[bytes]) -> bool:
        """If `Outage` hides one of the replies, deliver those before it, pass on the rest and return True."""
        connection = request.connection
        start = next(
            (at for at, reply in enumerate(replies) if self.clients.outage.hides(connection, reply)), None
        )
        if start is None:
            return False
        if start:
            connection.add_replies(list(map(reworded, replies[:start])))
            self.accounting.on_answered(request, replies[:start], True)
            if connection.subscriber.tracking is not None:
                self.clients.on_tracked_reply(connection, request.commands[:start], 0)
        self.clients.outage.on_failed(request, replies, start)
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
            if self.requeueing.may_wait_for_room(request) and self.requeueing.wait_for_room(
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
