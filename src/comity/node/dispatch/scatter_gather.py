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
from functools import partial
from itertools import islice

import msgspec
from xxhash import xxh3_64_intdigest

from comity.formats import resp
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import LEVELS, NOBODY, CommandGroup, Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN, ClientManager
from comity.node.dispatch.admission import Admission, count_bytes, no_such_level
from comity.node.dispatch.proxy_server import TOO_MUCH as TOO_LARGE
from comity.node.dispatch.removals import only_removes
from comity.node.groups.base import GroupGuarantees, GroupHandle
from comity.node.groups.keyed.replica import REPLY_DROPPED
from comity.node.groups.keyed.requests import error_of
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.replica import LINEARIZABLE
from comity.store.command import ALL_SUCCEED, BY_KEY, EACH_SHARD, RANGED, SUM
from comity.store.command_table import keys_of
from comity.store.commands.ranges import cursor_after, range_options
from comity.store.keyed_store import CLIENT

AHEAD = 16
"""The number of pipelined commands that are searched for one that goes to a different group."""
AT_ONCE = 8
"""The limit on concurrent sub-requests of one command, each of which may have a large reply."""

TOO_MUCH = b"-ERR the combined reply of all shards is too large: request fewer keys at a time\r\n"
LATER = b""
"""The placeholder for the reply to a read that will be retried."""
NOTHING = (b"$-1\r\n", b"_\r\n")


class SubRequest(msgspec.Struct, eq=False):
    """The part of a command or pipeline that one group executes."""

    served: GroupHandle
    connection: Connection
    count: int
    """The number of commands in this part. A leaderless group gets one for each key."""
    places: list[int]
    """The positions of this part's keys, or pipelined commands, in the original request."""
    answers: list[bytes] = []


class FanOut(msgspec.Struct, eq=False):
    """A request whose sub-requests are in progress."""

    run: CommandGroup
    merge: Callable[[FanOut, KeyRouter], bytes] | None
    """Combines the replies into one. None for a pipeline, in which each command keeps its own reply."""
    parts: list[SubRequest]
    waiting: deque[SubRequest]
    """The sub-requests that have not been started."""
    missing: int
    size: int = 0
    """The total size of the buffered replies."""


class ScatterGather(GroupHandle):
    """A pseudo-group that executes requests that span several groups."""

    validates_commands = True

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        directory: KeyRouter,
        admission: Admission,
        dispatch: Callable[[Connection], None],
    ) -> None:
        super().__init__(context, directory.several.number, "?", directory.default.protocol)
        self.guarantees = GroupGuarantees(levels=LEVELS)
        self.clients = clients
        self.directory = directory
        self.admission = admission
        self.dispatch = dispatch
        self.kept_bytes = 0
        """The total size of the replies that are buffered until other groups respond."""

    def check_command(self, run: CommandGroup, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """Accept only the first command, so that the dispatcher never batches multi-group commands."""
        if run.looked:
            return OVERLOADED
        run.looked.append((route, args, []))
        return None

    def take(self, run: CommandGroup) -> None:
        """Split a request and start its parts. A single command is not started if any group rejects
        its part.
        """
        if run.count > 1:
            parts = self._by_command(run)
            self._start(FanOut(run, None, parts, deque(parts), len(parts)))
            return
        connection, route, args = run.connection, run.route, run.commands[0]
        if route.ranged:
            parts = self._ranges(run)
        else:
            parts = self._by_key(run) if route.first_key else self._everywhere(run)
        refusals = [self._refusal(connection, part.served, route) for part in parts]
        if HELD in refusals:
            self.clients.held.put_back(connection, args)
            return
        if refusal := next(filter(None, refusals), None):
            self.clients.answer(connection, refusal, route)
            return
        self._start(FanOut(run, MERGES[frozenset(route.command.tips)], parts, deque(parts), len(parts)))

    def _start(self, scatter: FanOut) -> None:
        run = scatter.run
        run.connection.begin(run.mode, self.number, run.count)
        for part in scatter.parts:
            part.connection.answered = partial(self._answered, scatter, part)
        for _ in scatter.parts[:AT_ONCE]:
            self._begin(scatter)

    def _refusal(self, connection: Connection, served: GroupHandle, route: CommandInfo) -> bytes | None:
        """Return the error if a group cannot execute its part now, otherwise None."""
        if connection.level and connection.level not in served.guarantees.levels and not served.frozen:
            return no_such_level(served, connection.level)
        return self.admission.refusal(served, route.kind != READ, only_removes([route.command.name]))

    # -- pipelines

    def at_once(self, connection: Connection) -> CommandGroup | None:
        """Dequeue consecutive writes, or consecutive reads, that several groups can execute in parallel.

        Return None if the pipeline does not start with such commands.
        """
        queue = connection.queue
        commands: list[list[bytes]] = []
        if connection.relayed != NOBODY or connection.part or connection.tracking is not None:
            return None
        route = self.admission.joining(connection, queue[0])
        if route is None or route.kind not in (LOG, READ) or (route.kind == READ and connection.in_turn):
            return None
        first = self._group(connection, queue[0], route.kind)
        following = (self._group(connection, args, route.kind) for args in islice(queue, 1, AHEAD))
        if first is None or next((other for other in following if other is not first), None) is None:
            return None
        total = len(queue)
        while queue and len(commands) < self.context.bounds.batch_commands:
            if self._group(connection, queue[0], route.kind) is None:
                break
            commands.append(queue.popleft())
        now_ns = self.context.now_ns
        run = CommandGroup(connection, self, route, route.kind, "", commands, now_ns, count=len(commands))
        count_bytes(run, total)
        return run

    def _group(self, connection: Connection, args: list[bytes], kind: int) -> GroupHandle | None:
        """Return the group of a command of `kind`, or None if the command cannot run in parallel with others.

        Only linearizable commands on one group qualify, because the weaker levels guarantee an order across
        keys.
        """
        route = self.admission.joining(connection, args)
        if route is None or not route.first_key or route.kind != kind:
            return None
        served = self.directory.route_command(route, args)
        if served.closed_reason or served.frozen or (connection.level or served.level) != LINEARIZABLE:
            return None
        return served

    def _by_command(self, run: CommandGroup) -> list[SubRequest]:
        """Split a pipeline into one sub-request for each group."""
        found: dict[int, tuple[GroupHandle, list[int]]] = {}
        for place, args in enumerate(run.commands):
            served = self._group(run.connection, args, run.mode) or self.directory.unknown
            found.setdefault(served.number, (served, []))[1].append(place)
        return [
            self._part(run, served, [run.commands[place] for place in places], places)
            for served, places in found.values()
        ]

    # -- splitting

    def _by_key(self, run: CommandGroup) -> list[SubRequest]:
        """Split a multi-key command into one sub-request for each group that owns some of its keys."""
        name, keys = run.commands[0][0], keys_of(run.route.command, run.commands[0])
        found: dict[int, tuple[GroupHandle, list[int]]] = {}
        for place, key in enumerate(keys):
            served = self.directory.route_key(key)
            found.setdefault(served.number, (served, []))[1].append(place)
        parts = []
        for served, places in found.values():
            chosen = [keys[place] for place in places]
            commands = [[name, *chosen]] if served.has_log else [[name, key] for key in chosen]
            parts.append(self._part(run, served, commands, places))
        return parts

    def _ranges(self, run: CommandGroup) -> list[SubRequest]:
        """Split a range command into one sub-request for each overlapping group, in the order of
        the result.
        """
        name, start, end, *options = run.commands[0]
        found = [
            self._part(run, served, [[name, first, last, *options]], [])
            for served, first, last in self.directory.split_range(start, end)
        ]
        return found[::-1] if b"REV" in [word.upper() for word in options] else found

    def _everywhere(self, run: CommandGroup) -> list[SubRequest]:
        """Create one sub-request for each group that a keyless command covers."""
        parts = []
        for served in self.directory.groups_covered(run.route, run.commands[0]):
            part = self._part(run, served, [run.commands[0]], [])
            part.connection.relayed = served.key  # This part must not be rerouted to another group.
            parts.append(part)
        return parts

    def _part(
        self, run: CommandGroup, served: GroupHandle, commands: list[list[bytes]], places: list[int]
    ) -> SubRequest:
        client = run.connection
        connection = Connection(
            -self.context.request(), client.address, resp.RequestParser(), self.context.now_ns
        )
        connection.part = True
        connection.trace = client.trace
        connection.protocol = client.protocol
        connection.rights, connection.restricted = client.rights, client.restricted
        connection.level = client.level
        connection.read_quorum, connection.write_quorum = client.read_quorum, client.write_quorum
        connection.watches = client.watches.copy()
        connection.tokens = client.tokens  # Shared, so that each part advances the client's session.
        connection.queue = deque(commands)
        connection.queue_bytes = sum([len(word) for args in commands for word in args])
        return SubRequest(served, connection, len(commands), places)

    def _begin(self, scatter: FanOut) -> None:
        if not scatter.waiting:
            return
        connection = scatter.waiting.popleft().connection
        if self.clients.read_bytes < READ_BYTES_PER_TURN:
            self.dispatch(connection)
        else:
            self.clients.defer(connection)  # This turn's budget for read replies is used up.

    # -- gathering

    def _answered(self, scatter: FanOut, part: SubRequest) -> None:
        """Buffer a sub-request's new replies within the size limits, and finish once all parts are
        complete.
        """
        output, part.connection.output = part.connection.output, []
        bounds = self.context.bounds
        # Pipelined reads can be retried, so they leave half of the buffer to replies that cannot.
        again = scatter.merge is None and scatter.run.mode == READ
        most = READ_BYTES_PER_TURN if again else bounds.connection_output_bytes
        for reply in output:
            room = min(most - scatter.size, bounds.waiting_bytes // (2 if again else 1) - self.kept_bytes)
            if again and (len(reply) > room or reply == TOO_LARGE):
                self._stop(scatter)
                return
            kept = reply if len(reply) <= room else (TOO_MUCH if scatter.run.mode == READ else REPLY_DROPPED)
            scatter.size += len(kept)
            self.kept_bytes += len(kept)
            part.answers.append(kept)
        if len(part.answers) < part.count:
            return
        part.connection.end()
        scatter.missing -= 1
        if scatter.missing:
            self._begin(scatter)
            return
        self.kept_bytes -= scatter.size
        self._finish(scatter)

    def _stop(self, scatter: FanOut) -> None:
        """Abandon the unanswered reads of a pipeline whose replies are too large. They will be retried."""
        scatter.waiting.clear()
        for part in scatter.parts:
            part.answers += [LATER] * (part.count - len(part.answers))
            part.connection.end()
            part.connection.queue.clear()
        self.kept_bytes -= scatter.size
        self._finish(scatter)

    def _finish_all(self, scatter: FanOut) -> None:
        """Deliver a pipeline's replies up to the first abandoned read, and requeue the rest."""
        run = scatter.run
        found = {
            place: answer
            for part in scatter.parts
            for place, answer in zip(part.places, part.answers, strict=True)
        }
        answers = [found[place] for place in range(run.count)]
        if LATER in answers:
            told = answers.index(LATER)
            again, run.commands = run.commands[told:], run.commands[:told]
            run.count, run.connection.in_turn = told, True
            self.clients.hand_back(run.connection, again)
            run.connection.covered = 0
        if run.count:
            self.clients.deliver([run], answers[: run.count])

    def _finish(self, scatter: FanOut) -> None:
        """Merge and deliver the replies of all sub-requests."""
        run = scatter.run
        if scatter.merge is None:
            self._finish_all(scatter)
            return
        answers = [answer for part in scatter.parts for answer in part.answers]
        if not run.route.first_key:
            asked = [part.served for part in scatter.parts]
            if MOVED in answers or asked != list(self.directory.groups_covered(run.route, run.commands[0])):
                # The set of groups changed meanwhile. It is safe to repeat the whole command.
                self.clients.return_to(run.connection, run.commands, hold=True)
                return
        error = error_of(answers, writes=run.route.kind != READ)
        self.clients.deliver([run], [error or scatter.merge(scatter, self.directory)])


# -- merge functions


def _total(scatter: FanOut, directory: KeyRouter) -> bytes:
    return resp.integer(sum([int(answer[1:-2]) for part in scatter.parts for answer in part.answers]))


def _in_order(scatter: FanOut, directory: KeyRouter) -> bytes:
    """Merge the replies into one array with an item for each key, in argument order."""
    found: dict[int, bytes] = {}
    for part in scatter.parts:
        items = [item for answer in part.answers for item in _items(answer)]
        found.update(zip(part.places, items, strict=True))
    return resp.array([found[place] for place in range(len(found))])


def _first(scatter: FanOut, directory: KeyRouter) -> bytes:
    return scatter.parts[0].answers[0]


def _any(scatter: FanOut, directory: KeyRouter) -> bytes:
    """Return one of the non-null replies, or null if there is none."""
    found = [part.answers[0] for part in scatter.parts if part.answers[0] not in NOTHING]
    number = -scatter.parts[0].connection.number
    return found[number % len(found)] if found else scatter.parts[0].answers[0]


def _together(scatter: FanOut, directory: KeyRouter) -> bytes:
    """Concatenate lists of keys, leaving out the keys that have migrated away from their group."""
    count, bodies = 0, []
    for part in scatter.parts:
        answer = part.answers[0]
        if part.served.number in directory.leaving:
            answer = resp.array(
                [item for item in _items(answer) if _has(directory, part.served, _data(item))]
            )
        head, _, body = answer.partition(b"\r\n")
        count += int(head[1:])
        bodies.append(body)
    return b"*%d\r\n%b" % (count, b"".join(bodies))


def _scanned(scatter: FanOut, directory: KeyRouter) -> bytes:
    """Merge SCAN pages. The next cursor is the lowest unfinished cursor, and keys beyond it are dropped.

    A cursor is a position in hash order, so every group can resume from the same one.
    """
    listed = []
    for part in scatter.parts:
        _, _, body = part.answers[0].partition(b"\r\n")
        end = _end(body, 0)
        listed.append((part.served, int(_data(body[:end])), _items(body[end:])))
    cursor = min([following for _, following, _ in listed if following], default=0)
    found = [
        item
        for served, _, items in listed
        for item in items
        if (not cursor or _place(served, _data(item)) < cursor) and _has(directory, served, _data(item))
    ]
    return resp.array([resp.bulk(b"%d" % cursor), resp.array(found)])


def _listed(scatter: FanOut, directory: KeyRouter) -> bytes:
    """Merge ordered pages of a range, up to the limit or the first group that has more keys."""
    limit, backwards = range_options(scatter.run.commands[0])
    found: list[bytes] = []
    following = b""
    for part in scatter.parts:
        _, _, body = part.answers[0].partition(b"\r\n")
        end = _end(body, 0)
        following, items = body[:end], _items(body[end:])
        room = limit - len(found)
        found += items[:room]
        if len(items) > room:
            following = resp.bulk(cursor_after(_data(found[-1]), backwards))
        if following not in NOTHING:
            break
    return resp.array([following, resp.array(found)])


def _place(served: GroupHandle, key: bytes) -> int:
    """Return the position of a key in its group's scan order."""
    return xxh3_64_intdigest(key if served.has_log else CLIENT + key)


def _has(directory: KeyRouter, served: GroupHandle, key: bytes) -> bool:
    return directory.route_key(key).number == served.number


def _end(data: bytes, start: int) -> int:
    """Return the end offset of the RESP bulk string or null that begins at `start`."""
    end = data.index(b"\r\n", start) + 2
    size = int(data[start + 1 : end - 2]) if data[start] == 0x24 else -1  # "$"
    return end if size < 0 else end + size + 2


def _data(item: bytes) -> bytes:
    return item[item.index(b"\r\n") + 2 : -2]


def _items(answer: bytes) -> list[bytes]:
    """Split a RESP array of bulk strings into its encoded items."""
    found, at = [], answer.index(b"\r\n") + 2
    while at < len(answer):
        end = _end(answer, at)
        found.append(answer[at:end])
        at = end
    return found


MERGES: dict[frozenset[str], Callable[[FanOut, KeyRouter], bytes]] = {
    frozenset({BY_KEY, SUM}): _total,
    frozenset({BY_KEY}): _in_order,
    frozenset({EACH_SHARD, SUM}): _total,
    frozenset({EACH_SHARD, ALL_SUCCEED}): _first,
    frozenset({EACH_SHARD, "nondeterministic_output"}): _any,
    frozenset({EACH_SHARD, "nondeterministic_output_order"}): _together,
    frozenset({"request_policy:special", "nondeterministic_output"}): _scanned,
    frozenset({RANGED}): _listed,
}
"""The merge function for each set of command tips. Other commands, such as atomic ones, cannot be split."""


def in_parts(route: CommandInfo) -> bool:
    """Return whether a command can be split into independent parts for several groups."""
    return frozenset(route.command.tips) in MERGES
