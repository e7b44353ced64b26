"""Scatter-gather: splits a command among several groups and merges their replies.

This works for commands whose parts are independent, as declared by their tips in the command table. The whole
is not atomic: other clients may see one part done before another. Each part runs on an internal connection,
so it is parked and rerouted during a migration like any client's command.

A pipeline of writes, or of reads, is split in the same way: in order within each group, and in parallel
across groups. If read replies are too large to buffer, the remaining reads are retried one group at a time,
which lets the client's backpressure take effect.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec
from xxhash import xxh3_64_intdigest

from comity.formats import resp
from comity.formats.versions import WITH_SHORT_CURSORS
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import LEVELS, NO_GROUP, ClientRequest, Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN, ClientManager
from comity.node.dispatch.admission import Admission, account_dequeued_bytes, unsupported_level_error
from comity.node.dispatch.flush_retries import remaining_groups, retry_flush
from comity.node.dispatch.proxy_server import REPLY_TOO_LARGE as TOO_LARGE
from comity.node.dispatch.removals import only_removes
from comity.node.groups.base import GroupGuarantees, GroupHandle
from comity.node.groups.keyed.replica import REPLY_DROPPED
from comity.node.groups.keyed.requests import error_of
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.replica import LINEARIZABLE
from comity.store.command import (
    ALL_SHARDS_TIP,
    ALL_SUCCEEDED_TIP,
    MULTI_SHARD_TIP,
    RANGE_SCAN_TIP,
    SUM_REPLIES_TIP,
)
from comity.store.command_table import keys_of
from comity.store.commands.ranges import cursor_after, range_options
from comity.store.compat.cursors import parse_cursor, position_argument
from comity.store.errors import CommandError
from comity.store.leaderless.keyed_store import CLIENT

LOOKAHEAD_COMMANDS = 16
"""How many commands at the head of a pipeline are examined. The pipeline is split only if they go to more
than one replication group.
"""
MAX_CONCURRENT_PARTS = 8
"""The limit on concurrent sub-requests of one command or pipeline, each of which may have a large reply."""

COMBINED_REPLY_TOO_LARGE = (
    b"-ERR the combined reply of all shards is too large: request fewer keys at a time\r\n"
)
RETRY_LATER = b""
"""The placeholder for the reply to a read that will be retried."""
NULL_REPLIES = (b"$-1\r\n", b"_\r\n")


class SubRequest(msgspec.Struct, eq=False):
    """The part of a command or pipeline that one group executes."""

    group: GroupHandle
    connection: Connection
    """The internal connection on which the part's commands are queued."""
    count: int
    """The number of commands in this part. A multi-key command becomes one command per key if the group has
    no log.
    """
    positions: list[int]
    """The positions of this part's keys, or pipelined commands, in the original request. It is empty for a
    range command or a command without keys.
    """
    replies: list[bytes] = []


class FanOut(msgspec.Struct, eq=False):
    """A request whose sub-requests are in progress."""

    request: ClientRequest
    merge: Callable[[FanOut, KeyRouter], bytes] | None
    """Combines the replies into one. None for a pipeline, in which each command keeps its own reply."""
    parts: list[SubRequest]
    unstarted_parts: deque[SubRequest]
    """The sub-requests that have not been started."""
    unfinished_parts: int
    """The number of parts, started or not, that still lack replies."""
    reply_bytes: int = 0
    """The total size of the buffered replies."""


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
            parts = self._split_pipeline(request)
            self._start(FanOut(request, None, parts, deque(parts), len(parts)))
            return
        connection, info, args = request.connection, request.info, request.commands[0]
        if info.is_range_command:
            parts = self._split_by_range(request)
        else:
            parts = self._split_by_key(request) if info.first_key else self._split_by_shard(request)
        if not parts and info.is_flush:  # Its earlier attempts have left nothing to do.
            self.clients.answer(connection, resp.OK)
            return
        refusals = [self._part_rejection(connection, part.group, info) for part in parts]
        if HELD in refusals:
            self.clients.hold(connection, args)
            return
        if rejection := next(filter(None, refusals), None):
            self.clients.answer(connection, rejection, info, args)
            return
        self._start(
            FanOut(
                request, MERGE_FUNCTION_BY_TIPS[frozenset(info.command.tips)], parts, deque(parts), len(parts)
            )
        )

    def _start(self, fan_out: FanOut) -> None:
        """Count the request as outstanding, and start up to `MAX_CONCURRENT_PARTS` of its parts."""
        request = fan_out.request
        request.connection.add_outstanding(request.mode, self.number, request.count)
        for part in fan_out.parts:
            part.connection.on_output = partial(self._on_output, fan_out, part)
        for _ in fan_out.parts[:MAX_CONCURRENT_PARTS]:
            self._start_next(fan_out)

    def _part_rejection(self, connection: Connection, group: GroupHandle, info: CommandInfo) -> bytes | None:
        """Return the error if a group cannot execute its part now, otherwise None."""
        if connection.level and connection.level not in group.guarantees.levels and not group.frozen:
            return unsupported_level_error(group, connection.level)
        return self.admission.rejection(group, info.kind != READ, only_removes([info.command.name]))

    # -- pipelines

    def parallel_request(self, connection: Connection) -> ClientRequest | None:
        """Dequeue consecutive writes, or consecutive reads, that several groups can execute in parallel.

        Return None if the pipeline does not start with such commands.
        """
        queue = connection.queue
        commands: list[list[bytes]] = []
        if (
            connection.proxied_group != NO_GROUP
            or connection.is_subrequest
            or connection.tracking is not None
        ):
            return None
        info = self.admission.batchable_command(connection, queue[0])
        if info is None or info.kind not in (LOG, READ) or (info.kind == READ and connection.serial_reads):
            return None
        first = self._parallel_group(connection, queue[0], info.kind)
        following = (
            self._parallel_group(connection, args, info.kind) for args in islice(queue, 1, LOOKAHEAD_COMMANDS)
        )
        if first is None or next((other for other in following if other is not first), None) is None:
            return None
        total = len(queue)
        while queue and len(commands) < self.context.bounds.batch_commands:
            if self._parallel_group(connection, queue[0], info.kind) is None:
                break
            commands.append(queue.popleft())
        self.clients.stats.add_calls(commands, 1)
        now_ns = self.context.now_ns
        request = ClientRequest(connection, self, info, info.kind, "", commands, now_ns, count=len(commands))
        account_dequeued_bytes(request, total)
        return request

    def _parallel_group(self, connection: Connection, args: list[bytes], kind: int) -> GroupHandle | None:
        """Return the group of a command of `kind`, or None if the command cannot run in parallel with others.

        Only linearizable commands on one group qualify, because the weaker levels guarantee an order across
        keys.
        """
        info = self.admission.batchable_command(connection, args)
        if info is None or not info.first_key or info.kind != kind:
            return None
        group = self.router.tables[connection.database].route_command(info, args)
        if group.closed_reason or group.frozen or (connection.level or group.level) != LINEARIZABLE:
            return None
        return group

    def _split_pipeline(self, request: ClientRequest) -> list[SubRequest]:
        """Split a pipeline into one sub-request for each group."""
        found: dict[int, tuple[GroupHandle, list[int]]] = {}
        for position, args in enumerate(request.commands):
            group = (
                self._parallel_group(request.connection, args, request.mode)
                or self.router.unknown_placeholder
            )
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
        name, keys = request.commands[0][0], keys_of(request.info.command, request.commands[0])
        found: dict[int, tuple[GroupHandle, list[int]]] = {}
        for position, key in enumerate(keys):
            group = self.router.tables[request.connection.database].route_key(key)
            found.setdefault(group.number, (group, []))[1].append(position)
        parts = []
        for group, positions in found.values():
            chosen = [keys[position] for position in positions]
            commands = [[name, *chosen]] if group.has_log else [[name, key] for key in chosen]
            parts.append(self.sub_request(request, group, commands, positions))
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
            part.connection.database = self.router.database_of(group.number)
            part.connection.proxied_group = group.key  # This part must not be rerouted to another group.
            parts.append(part)
        return parts

    def sub_request(
        self, request: ClientRequest, group: GroupHandle, commands: list[list[bytes]], positions: list[int]
    ) -> SubRequest:
        """Return a part of a request, queued on a new connection that has the client's settings."""
        client = request.connection
        connection = Connection(
            -self.context.next_request_id(), client.address, resp.RequestParser(), self.context.now_ns
        )
        connection.is_subrequest = connection.is_uncounted = True
        connection.trace = client.trace
        connection.protocol, connection.database = client.protocol, client.database
        connection.permissions, connection.needs_acl_check = client.permissions, client.needs_acl_check
        connection.level = client.level
        connection.read_quorum, connection.write_quorum = client.read_quorum, client.write_quorum
        connection.watches = client.watches.copy()
        connection.session_tokens = (
            client.session_tokens
        )  # Shared, so that each part advances the client's session.
        connection.written = client.written
        connection.queue = deque(commands)
        connection.queue_bytes = sum([len(word) for args in commands for word in args])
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
        """Buffer a sub-request's new replies within the size limits, and finish once all parts are
        complete.
        """
        output, part.connection.output = part.connection.output, []
        bounds = self.context.bounds
        # Pipelined reads can be retried, so they leave half of the buffer to replies that cannot.
        retry = fan_out.merge is None and fan_out.request.mode == READ
        shared = (
            bounds.waiting_bytes // 2
            if retry
            else bounds.waiting_bytes + self.context.request_limits.extra_bytes
        )
        for reply in output:
            used = fan_out.reply_bytes
            own = READ_BYTES_PER_TURN - used if retry else self.context.request_limits.reply_room(used)
            room = min(own, shared - self.buffered_bytes)
            if retry and (len(reply) > room or reply == TOO_LARGE):
                self._abandon_reads(fan_out)
                return
            kept = (
                reply
                if len(reply) <= room
                else (COMBINED_REPLY_TOO_LARGE if fan_out.request.mode == READ else REPLY_DROPPED)
            )
            fan_out.reply_bytes += len(kept)
            self.buffered_bytes += len(kept)
            part.replies.append(kept)
        if len(part.replies) < part.count:
            return
        part.connection.close_internal()
        fan_out.unfinished_parts -= 1
        if fan_out.unfinished_parts:
            self._start_next(fan_out)
            return
        self.buffered_bytes -= fan_out.reply_bytes
        self._finish(fan_out)

    def _abandon_reads(self, fan_out: FanOut) -> None:
        """Abandon the unanswered reads of a pipeline whose replies are too large. They will be retried."""
        fan_out.unstarted_parts.clear()
        for part in fan_out.parts:
            part.replies += [RETRY_LATER] * (part.count - len(part.replies))
            part.connection.close_internal()
            part.connection.queue.clear()
        self.buffered_bytes -= fan_out.reply_bytes
        self._finish(fan_out)

    def _finish_pipeline(self, fan_out: FanOut) -> None:
        """Deliver a pipeline's replies up to the first abandoned read, and requeue the rest."""
        request = fan_out.request
        found = {
            position: reply
            for part in fan_out.parts
            for position, reply in zip(part.positions, part.replies, strict=True)
        }
        replies = [found[position] for position in range(request.count)]
        if RETRY_LATER in replies:
            answered = replies.index(RETRY_LATER)
            retry, request.commands = request.commands[answered:], request.commands[:answered]
            request.count, request.connection.serial_reads = answered, True
            self.clients.requeue_reads(request.connection, retry)
            request.connection.covered_reads = 0
        if request.count:
            self.clients.deliver([request], replies[: request.count])

    def _finish(self, fan_out: FanOut) -> None:
        """Merge and deliver the replies of all sub-requests."""
        request = fan_out.request
        if fan_out.merge is None:
            self._finish_pipeline(fan_out)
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
        self.clients.deliver([request], [error or fan_out.merge(fan_out, self.router)])


# -- merge functions


def _merge_sum(fan_out: FanOut, router: KeyRouter) -> bytes:
    return resp.integer(sum([int(reply[1:-2]) for part in fan_out.parts for reply in part.replies]))


def _merge_in_key_order(fan_out: FanOut, router: KeyRouter) -> bytes:
    """Merge the replies into one array with an item for each key, in argument order."""
    found: dict[int, bytes] = {}
    for part in fan_out.parts:
        items = [item for reply in part.replies for item in _array_items(reply)]
        found.update(zip(part.positions, items, strict=True))
    return resp.array([found[position] for position in range(len(found))])


def _merge_first(fan_out: FanOut, router: KeyRouter) -> bytes:
    """Return the reply of the first part, which stands for all of them when none has failed."""
    return fan_out.parts[0].replies[0]


def _merge_any(fan_out: FanOut, router: KeyRouter) -> bytes:
    """Return one of the non-null replies, chosen pseudorandomly, or null if there is none."""
    found = [part.replies[0] for part in fan_out.parts if part.replies[0] not in NULL_REPLIES]
    number = -fan_out.parts[0].connection.number
    return found[number % len(found)] if found else fan_out.parts[0].replies[0]


def _merge_key_lists(fan_out: FanOut, router: KeyRouter) -> bytes:
    """Concatenate lists of keys, leaving out the keys that have migrated away from their group."""
    count, bodies = 0, []
    for part in fan_out.parts:
        reply = part.replies[0]
        if part.group.number in router.migration_sources:
            reply = resp.array(
                [item for item in _array_items(reply) if _owns(router, part.group, _bulk_payload(item))]
            )
        head, _, body = reply.partition(b"\r\n")
        count += int(head[1:])
        bodies.append(body)
    return b"*%d\r\n%b" % (count, b"".join(bodies))


def _merge_scan_pages(fan_out: FanOut, router: KeyRouter) -> bytes:
    """Merge SCAN pages. The next cursor is the lowest unfinished cursor, and keys beyond it are dropped.

    Each group answers with a position in hash order, so every group can resume from the same one.
    """
    listed = []
    for part in fan_out.parts:
        _, _, body = part.replies[0].partition(b"\r\n")
        end = _bulk_end(body, 0)
        listed.append((part.group, int(_bulk_payload(body[:end])), _array_items(body[end:])))
    cursor = min([following for _, following, _ in listed if following], default=0)
    found = [
        item
        for group, _, items in listed
        for item in items
        if (not cursor or _scan_position(group, _bulk_payload(item)) < cursor)
        and _owns(router, group, _bulk_payload(item))
    ]
    requested = parse_cursor(
        fan_out.request.commands[0][1], fan_out.parts[0].group.context.format >= WITH_SHORT_CURSORS
    )
    return resp.array([resp.bulk(requested.encode_next(cursor)), resp.array(found)])


def _merge_ranges(fan_out: FanOut, router: KeyRouter) -> bytes:
    """Merge ordered pages of a range, up to the limit or the first group that has more keys."""
    limit, backwards = range_options(fan_out.request.commands[0])
    found: list[bytes] = []
    following = b""
    for part in fan_out.parts:
        _, _, body = part.replies[0].partition(b"\r\n")
        end = _bulk_end(body, 0)
        following, items = body[:end], _array_items(body[end:])
        room = limit - len(found)
        found += items[:room]
        if len(items) > room:
            following = resp.bulk(cursor_after(_bulk_payload(found[-1]), backwards))
        if following not in NULL_REPLIES:
            break
    return resp.array([following, resp.array(found)])


def parse_scan_page(reply: bytes) -> tuple[bytes, list[bytes]]:
    """Return the cursor and the keys in a reply to SCAN."""
    _, _, body = reply.partition(b"\r\n")
    end = _bulk_end(body, 0)
    return _bulk_payload(body[:end]), [_bulk_payload(item) for item in _array_items(body[end:])]


def _scan_position(group: GroupHandle, key: bytes) -> int:
    """Return the position of a key in its group's scan order."""
    return xxh3_64_intdigest(key if group.has_log else CLIENT + key)


def _owns(router: KeyRouter, group: GroupHandle, key: bytes) -> bool:
    return router.still_owns(group.number, key)


def _bulk_end(data: bytes, start: int) -> int:
    """Return the end offset of the RESP bulk string or null that begins at `start`."""
    end = data.index(b"\r\n", start) + 2
    size = int(data[start + 1 : end - 2]) if data[start] == 0x24 else -1  # "$"
    return end if size < 0 else end + size + 2


def _bulk_payload(item: bytes) -> bytes:
    """Return the content of an encoded RESP bulk string."""
    return item[item.index(b"\r\n") + 2 : -2]


def _array_items(reply: bytes) -> list[bytes]:
    """Split a RESP array of bulk strings into its encoded items."""
    found, at = [], reply.index(b"\r\n") + 2
    while at < len(reply):
        end = _bulk_end(reply, at)
        found.append(reply[at:end])
        at = end
    return found


MERGE_FUNCTION_BY_TIPS: dict[frozenset[str], Callable[[FanOut, KeyRouter], bytes]] = {
    frozenset({MULTI_SHARD_TIP, SUM_REPLIES_TIP}): _merge_sum,
    frozenset({MULTI_SHARD_TIP}): _merge_in_key_order,
    frozenset({ALL_SHARDS_TIP, SUM_REPLIES_TIP}): _merge_sum,
    frozenset({ALL_SHARDS_TIP, ALL_SUCCEEDED_TIP}): _merge_first,
    frozenset({ALL_SHARDS_TIP, "nondeterministic_output"}): _merge_any,
    frozenset({ALL_SHARDS_TIP, "nondeterministic_output_order"}): _merge_key_lists,
    frozenset({"request_policy:special", "nondeterministic_output"}): _merge_scan_pages,
    frozenset({RANGE_SCAN_TIP}): _merge_ranges,
}
"""The function that merges the replies, for each set of Redis command tips (request and response policies).
Commands with other tips, such as atomic ones, cannot be split.
"""


def is_splittable(info: CommandInfo) -> bool:
    """Return whether a command can be split into independent parts for several groups."""
    return frozenset(info.command.tips) in MERGE_FUNCTION_BY_TIPS
