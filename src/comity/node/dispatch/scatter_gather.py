"""Scatter-gather: splits a command among several groups and merges their replies.

This works for commands whose parts are independent, as declared by their tips in the command table. The whole
is not atomic: other clients may see one part done before another. A part runs on an internal connection,
so it is parked and rerouted during a migration like any client's command.

A pipeline of plain commands is split in the same way: in order within each group, and in parallel across
groups. If it has only reads, and their replies are too large to buffer, the remaining ones are retried one
group at a time, which lets the client's backpressure take effect. Reads join writes only if they are small.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_SHORT_CURSORS
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN, ClientManager
from comity.node.clients.pipeline_order import MAX_SERIAL_STEPS, is_unordered
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import LEVELS
from comity.node.dispatch.admission import Admission, unsupported_level_error
from comity.node.dispatch.flush_retries import remaining_groups, retry_flush
from comity.node.dispatch.proxy_server import REPLY_TOO_LARGE as TOO_LARGE
from comity.node.dispatch.removals import only_removes
from comity.node.dispatch.reply_estimate import ReplyEstimate
from comity.node.dispatch.sub_requests import MERGE_FUNCTION_BY_TIPS, Merge, SubRequest
from comity.node.groups.base import GroupGuarantees, GroupHandle, RemoteGroup
from comity.node.groups.internal_requests import anonymous_session, size_of
from comity.node.groups.keyed.replica import REPLY_DROPPED
from comity.node.groups.keyed.requests import error_of
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, INDETERMINATE, MOVED, OVERLOADED
from comity.node.runtime.request_memory import MEDIUM_BYTES, SMALL_BYTES, Use
from comity.replica import LINEARIZABLE
from comity.store.command_table import keys_of
from comity.store.compat.cursors import parse_cursor, position_argument
from comity.store.errors import CommandError

LOOKAHEAD_COMMANDS = 16
"""How many commands at the head of a pipeline are examined. The pipeline is split only if they go to more
than one replication group.
"""
MAX_LOOKAHEAD_ARGUMENTS = 10_000
"""A pipeline that starts with a longer command is not examined, which would route all its keys once more."""
MAX_CONCURRENT_PARTS = 8
"""The limit on concurrent sub-requests of one command or pipeline, each of which may have a large reply."""

COMBINED_REPLY_TOO_LARGE = (
    b"-ERR the combined reply of all shards is too large: request fewer keys at a time\r\n"
)
RETRY_LATER = b""
"""The placeholder for the reply to a read that will be retried."""


class FanOut(msgspec.Struct, eq=False):
    """A request whose sub-requests are in progress."""

    request: ClientRequest
    merge: Merge | None
    """Combines the replies into one. None for a pipeline, in which each command keeps its own reply."""
    parts: list[SubRequest]
    unstarted_parts: deque[SubRequest]
    """The sub-requests that have not been started."""
    unfinished_parts: int
    """The number of parts, started or not, that still lack replies."""
    reply_bytes: int = 0
    """The total size of the buffered replies."""
    shared_bytes: int = 0
    """How much of that counts in `ScatterGather.buffered_bytes`."""
    is_discarded: bool = False
    """Whether this read keeps no replies, for lack of room. It runs again once their size is known."""


class ScatterGather(GroupHandle):
    """The executor that splits a request among several replication groups and merges their replies. It
    implements `GroupHandle`, so the dispatcher treats it like a group.
    """

    validates_commands = True

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        router: KeyRouter,
        admission: Admission,
        dispatch: Callable[[Connection], None],
    ) -> None:
        super().__init__(context, router.multi_group_placeholder.number, "?", router.default.protocol)
        self.guarantees = GroupGuarantees(levels=LEVELS)
        self.clients = clients
        self.router = router
        self.admission = admission
        self.dispatch = dispatch
        """Executes the commands that are queued on a connection."""
        self.buffered_bytes = 0
        """The total size of the replies that are buffered until other groups respond."""
        self._expected_bytes = 0
        """The sum of the `ReplyEstimate`s of the running pipelines."""
        self._local_readers: dict[tuple[int, int], Connection] = {}
        """The connections that local reads share, by group number and RESP version."""
        context.memory.track(Use.TRANSIT, lambda: self.buffered_bytes)

    def check_command(self, request: ClientRequest, info: CommandInfo, args: list[bytes]) -> bytes | None:
        """Accept only a request's first command, so that the dispatcher never batches multi-group
        commands.
        """
        if request.validated:
            return OVERLOADED
        request.validated.append((info, args, []))
        return None

    def submit(self, request: ClientRequest) -> None:
        """Split a request and start its parts. If the request is one command and any group would reject its
        part, no part is started.
        """
        if request.count > 1:
            self._start(request, None, self._split_pipeline(request))
            return
        connection, info, args = request.connection, request.info, request.commands[0]
        if info.is_range_command:
            parts = self._split_by_range(request)
        else:
            parts = self._split_by_key(request) if info.first_key else self._split_by_shard(request)
        if not parts and info.is_flush:  # Its earlier attempts have left nothing to do.
            self.clients.answer(connection, resp.OK)
            return
        removes = only_removes([info.command.name])
        refusals = [self._part_rejection(connection, part.group, info, removes) for part in parts]
        if HELD in refusals:
            self.clients.hold(connection, args)
            return
        if rejection := next(filter(None, refusals), None):
            self.clients.answer(connection, rejection, info, args)
            return
        self._start(request, MERGE_FUNCTION_BY_TIPS[frozenset(info.command.tips)], parts)

    def _start(self, request: ClientRequest, merge: Merge | None, parts: list[SubRequest]) -> None:
        """Count the request as outstanding, and start its local reads and up to `MAX_CONCURRENT_PARTS` of its
        other parts.
        """
        fan_out = FanOut(request, merge, parts, deque(), len(parts))
        request.connection.add_outstanding(request.mode, self.number, request.count)
        holds_parts = request.mode != READ and request.info.first_key and self.clients.outage.covers(request)
        for part in parts:
            if holds_parts:
                part.connection.hold_for(request.connection)
            if part.local_read is None:
                part.connection.divert_output(partial(self._on_output, fan_out, part))
                fan_out.unstarted_parts.append(part)
                continue
            group, now_ns = part.group, self.context.now_ns
            read = ClientRequest(
                part.connection, group, request.info, READ, LINEARIZABLE, [part.local_read], now_ns
            )
            read.finish = partial(self._on_local_read, fan_out, part)
            group.submit_all([read])
        for _ in range(min(len(fan_out.unstarted_parts), MAX_CONCURRENT_PARTS)):
            self._start_next(fan_out)

    def _local_reader(self, client: Connection, group: GroupHandle) -> Connection | None:
        """Return the connection for reads that go straight to a local replica, which limits the replies of
        each turn itself. Return None if the client's read needs the dispatcher.
        """
        if (
            not (group.has_log and group.takes_direct_commands)
            or group.validates_commands
            or group.has_locks
            or (client.session.level or group.level) != LINEARIZABLE
            or client.tracing.span is not None
        ):
            return None
        reader = self._local_readers.get((group.number, client.protocol))
        if reader is None:
            reader = self._local_readers[group.number, client.protocol] = anonymous_session(
                client.protocol, is_subrequest=True
            )
        return reader

    def _on_local_read(self, fan_out: FanOut, part: SubRequest, replies: list[bytes]) -> None:
        """Gather the reply to a local read. If its keys have since been locked or moved, dispatch it."""
        if replies[0] != HELD:
            if self._gather(fan_out, part, replies):
                self._on_part_finished(fan_out)
            return
        assert part.local_read is not None
        part.connection = self.sub_request(fan_out.request, part.group, [part.local_read], []).connection
        part.connection.divert_output(partial(self._on_output, fan_out, part))
        self.clients.defer(part.connection)

    def _part_rejection(
        self, connection: Connection, group: GroupHandle, info: CommandInfo, removes: bool
    ) -> bytes | None:
        """Return the error if a group cannot execute its part now, otherwise None."""
        if (
            connection.session.level
            and connection.session.level not in group.guarantees.levels
            and not group.frozen
        ):
            return unsupported_level_error(group, connection.session.level)
        return self.admission.rejection(group, info.kind != READ, removes)

    # -- pipelines

    def parallel_request(self, connection: Connection) -> ClientRequest | None:
        """Dequeue consecutive plain commands that several groups can execute in parallel.

        Return None if the pipeline does not start with such commands.
        """
        if (
            connection.proxied_group != NO_GROUP
            or connection.is_subrequest
            or connection.subscriber.tracking is not None
            or len(connection.queue[0]) > MAX_LOOKAHEAD_ARGUMENTS
        ):
            return None
        estimate = ReplyEstimate(self.context.bounds, self.buffered_bytes + self._expected_bytes)
        routes = self._parallel_routes(connection, estimate)
        leading = list(islice(routes, LOOKAHEAD_COMMANDS))
        if len({group for _, group in leading}) < 2 or (
            leading[0][0].kind == READ and connection.serial_reads
        ):
            return None
        leading += routes
        count, mode = len(leading), READ if all(info.kind == READ for info, _ in leading) else LOG
        total, commands = len(connection.queue), connection.take_many(count)
        self.clients.stats.add_calls(commands, 1)
        request = ClientRequest(
            connection, self, leading[0][0], mode, "", commands, self.context.now_ns, 0, count
        )
        request.output_bytes = estimate.total_bytes
        self._expected_bytes += request.output_bytes
        connection.on_dequeued(request, total)
        return request

    def _parallel_routes(
        self, connection: Connection, estimate: ReplyEstimate
    ) -> Iterator[tuple[CommandInfo, GroupHandle]]:
        """Yield the metadata and group of each queued command, while they can run in parallel.

        Only linearizable commands on one group qualify, because the weaker levels guarantee an order across
        keys. Reads and writes are mixed only while `estimate` allows it.
        """
        table, level, queue = (
            self.router.tables[connection.database],
            connection.session.level,
            connection.queue,
        )
        infos, estimated = [], 0
        steps: dict[GroupHandle, int] = {}
        for args in islice(queue, connection.startable(self.context.bounds.batch_commands)):
            info = self.admission.batchable_command(connection, args)
            if info is None or not info.first_key or info.kind not in (LOG, READ):
                return
            group = table.route_command(info, args)
            if group.closed_reason or group.frozen or (level or group.level) != LINEARIZABLE:
                return
            if group.keys_take_turns:
                steps[group] = steps.get(group, 0) + 1
                if steps[group] > MAX_SERIAL_STEPS and not is_unordered(connection):
                    return
            infos.append(info)
            if estimated or info.kind != infos[0].kind:
                if not all(estimate.add(table, infos[at], queue[at]) for at in range(estimated, len(infos))):
                    return
                estimated = len(infos)
            yield info, group

    def _split_pipeline(self, request: ClientRequest) -> list[SubRequest]:
        """Split a pipeline into one sub-request for each group."""
        found: dict[int, tuple[GroupHandle, list[int]]] = {}
        table, by_name = self.router.tables[request.connection.database], self.admission.command_index.by_name
        for position, args in enumerate(request.commands):
            group = table.route_command(by_name[args[0].upper()], args)
            found.setdefault(group.number, (group, []))[1].append(position)
        return [
            self.sub_request(
                request, group, [request.commands[position] for position in positions], positions
            )
            for group, positions in found.values()
        ]

    # -- splitting

    def _split_by_key(self, request: ClientRequest) -> list[SubRequest]:
        """Split a multi-key command into one sub-request for each group that owns some of its keys."""
        args = request.commands[0]
        name, keys = args[0], keys_of(request.info.command, args)
        rest = args[1 + len(keys) :]
        found: dict[GroupHandle, list[int]] = defaultdict(list)
        for position, group in enumerate(self.router.tables[request.connection.database].route_keys(keys)):
            found[group].append(position)
        parts = []
        for group, positions in found.items():
            chosen = map(keys.__getitem__, positions)
            if request.mode == READ and (reader := self._local_reader(request.connection, group)):
                parts.append(SubRequest(group, reader, 1, positions, local_read=[name, *chosen, *rest]))
                continue
            commands = [[name, *chosen, *rest]] if group.has_log else [[name, key, *rest] for key in chosen]
            parts.append(self.sub_request(request, group, commands, positions))
            parts[-1].connection.session.allow_any_order()
        return parts

    def _split_by_range(self, request: ClientRequest) -> list[SubRequest]:
        """Split a range command into one sub-request for each overlapping group, in the order of
        the result.
        """
        name, start, end, *options = request.commands[0]
        found = [
            self.sub_request(request, group, [[name, first, last, *options]], [])
            for group, first, last in self.router.tables[request.connection.database].split_range(start, end)
        ]
        return found[::-1] if b"REV" in [word.upper() for word in options] else found

    def _split_by_shard(self, request: ClientRequest) -> list[SubRequest]:
        """Create one sub-request for each group that a keyless command covers."""
        parts, args = [], request.commands[0]
        if request.info.name == "scan":
            with suppress(CommandError):  # Each group reports an invalid cursor.
                cursor = parse_cursor(args[1], self.context.format >= WITH_SHORT_CURSORS)
                args = [args[0], position_argument(cursor.position), *args[2:]]
        for group in remaining_groups(self.router, request):
            part = self.sub_request(request, group, [args], [])
            part.connection.select(self.router.database_of(group.number))
            part.connection.pin(group.key)  # This part must not be rerouted to another group.
            parts.append(part)
        return parts

    def sub_request(
        self, request: ClientRequest, group: GroupHandle, commands: list[list[bytes]], positions: list[int]
    ) -> SubRequest:
        """Return a part of a request, queued on a new connection that has the client's settings."""
        connection = request.connection.fork(-self.context.next_request_id(), self.context.now_ns)
        connection.enqueue(commands, size_of(commands))
        return SubRequest(group, connection, len(commands), positions)

    def _start_next(self, fan_out: FanOut) -> None:
        """Start the next unstarted part, if there is one."""
        if not fan_out.unstarted_parts:
            return
        connection = fan_out.unstarted_parts.popleft().connection
        if self.clients.read_bytes < READ_BYTES_PER_TURN:
            self.dispatch(connection)
        else:
            self.clients.defer(connection)  # This turn's budget for read replies is used up.

    # -- gathering

    def _on_output(self, fan_out: FanOut, part: SubRequest) -> None:
        """Gather the new replies on a sub-request's own connection."""
        output = part.connection.take_output()
        if part.connection.closing and not part.connection.outstanding:  # `Outage` has given up on it.
            output += [INDETERMINATE] * (part.count - len(part.replies) - len(output))
        if self._gather(fan_out, part, output):
            part.connection.close_internal()
            if part.local_read is None:
                self._start_next(fan_out)
            self._on_part_finished(fan_out)

    def _gather(self, fan_out: FanOut, part: SubRequest, output: list[bytes]) -> bool:
        """Buffer a sub-request's replies within the size limits. Return whether it now has all of them."""
        bounds, limits = self.context.bounds, self.context.request_limits
        retry = fan_out.merge is None and fan_out.request.mode == READ
        shared = self._repeatable_bytes() if retry else bounds.waiting_bytes + limits.extra_bytes
        reply_room = limits.pipeline_reply_room if fan_out.merge is None else limits.reply_room
        for reply in output:
            used = fan_out.reply_bytes
            if used + len(reply) > SMALL_BYTES and fan_out.merge and self._discards(fan_out, len(reply)):
                fan_out.reply_bytes += len(reply)
                part.replies.append(RETRY_LATER)
                continue
            own = READ_BYTES_PER_TURN - used if retry else reply_room(used)
            is_reserved = fan_out.request.output_bytes and not retry and self._is_remote_read(fan_out, part)
            room = own if is_reserved else min(own, shared - self.buffered_bytes)
            if retry and (len(reply) > room or reply == TOO_LARGE):
                self._abandon_reads(fan_out)
                return False
            kept = (
                reply
                if len(reply) <= room
                else (COMBINED_REPLY_TOO_LARGE if fan_out.request.mode == READ else REPLY_DROPPED)
            )
            fan_out.reply_bytes += len(kept)
            if not is_reserved:
                fan_out.shared_bytes += len(kept)
                self.buffered_bytes += len(kept)
            part.replies.append(kept)
        return len(part.replies) >= part.count

    def _discards(self, fan_out: FanOut, reply_bytes: int) -> bool:
        """Return whether a large read has to wait, because other requests fill the buffer."""
        if fan_out.is_discarded:
            return True
        request, others = fan_out.request, self.buffered_bytes - fan_out.shared_bytes
        if not others:
            return False
        if self.clients.output_room.is_called(request.sender):
            room = self.context.bounds.waiting_bytes
        else:
            room = self._repeatable_bytes() // (1 if fan_out.reply_bytes + reply_bytes <= MEDIUM_BYTES else 2)
        if self.buffered_bytes + reply_bytes <= room or not self.clients.may_wait_for_room(request):
            return False
        self.buffered_bytes, fan_out.shared_bytes, fan_out.is_discarded = others, 0, True
        for part in fan_out.parts:
            part.replies[:] = [RETRY_LATER] * len(part.replies)
        return True

    def _repeatable_bytes(self) -> int:
        """Return the room of the reads that can run again. They leave the rest to replies that cannot."""
        return min(self.context.bounds.waiting_bytes, self.context.memory.share(Use.TRANSIT) // 2) // 2

    def _is_remote_read(self, fan_out: FanOut, part: SubRequest) -> bool:
        """Return whether the next reply of a pipeline's part is that of a read at another node. Among writes
        it cannot be repeated, and its size was unknown, so `ReplyEstimate` limits the number of such reads.
        """
        if fan_out.merge is not None or not isinstance(part.group, RemoteGroup):
            return False
        name = fan_out.request.commands[part.positions[len(part.replies)]][0]
        return self.admission.command_index.by_name[name.upper()].kind == READ

    def _on_part_finished(self, fan_out: FanOut) -> None:
        fan_out.unfinished_parts -= 1
        if not fan_out.unfinished_parts:
            self.buffered_bytes -= fan_out.shared_bytes
            self._finish(fan_out)

    def _abandon_reads(self, fan_out: FanOut) -> None:
        """Abandon the unanswered reads of a pipeline whose replies are too large. They will be retried."""
        fan_out.unstarted_parts.clear()
        for part in fan_out.parts:
            part.replies += [RETRY_LATER] * (part.count - len(part.replies))
            part.connection.close_internal()
            part.connection.take_all()
        self.buffered_bytes -= fan_out.shared_bytes
        self._finish(fan_out)

    def _finish_pipeline(self, fan_out: FanOut) -> None:
        """Deliver a pipeline's replies up to the first abandoned read, and requeue the rest."""
        request = fan_out.request
        self._expected_bytes -= request.output_bytes
        found = {
            position: reply
            for part in fan_out.parts
            for position, reply in zip(part.positions, part.replies, strict=True)
        }
        replies = [found[position] for position in range(request.count)]
        if RETRY_LATER in replies:
            answered = replies.index(RETRY_LATER)
            retry, request.commands = request.commands[answered:], request.commands[:answered]
            request.count = answered
            self.clients.requeue_reads(request, retry)
            request.connection.read_serially()
        if request.count:
            self.clients.deliver([request], replies[: request.count])

    def _finish(self, fan_out: FanOut) -> None:
        """Merge and deliver the replies of all sub-requests."""
        request = fan_out.request
        if fan_out.merge is None:
            self._finish_pipeline(fan_out)
            return
        if fan_out.is_discarded:
            if self.clients.may_wait_for_room(request):
                self.clients.repeat_with_room(request.connection, request.commands, fan_out.reply_bytes)
            else:  # The client is leaving.
                self.clients.deliver([request], [OVERLOADED])
            return
        replies = [reply for part in fan_out.parts for reply in part.replies]
        writes = request.info.kind != READ
        if not request.info.first_key:
            queried = [part.group for part in fan_out.parts]
            if set(replies) == {MOVED} or (
                not writes and (MOVED in replies or queried != remaining_groups(self.router, request))
            ):
                self.clients.requeue_commands(request.connection, request.commands, hold=True)
                return
            if set(replies) == {MOVED, resp.OK}:
                emptied = [part.group for part in fan_out.parts if part.replies == [resp.OK]]
                retry_flush(self.clients, self.router, request, emptied)
                return
            replies = [reply for reply in replies if reply != MOVED]
        error = error_of(replies, writes)
        self.clients.deliver(
            [request], [error or fan_out.merge(request.commands[0], fan_out.parts, self.router)]
        )
