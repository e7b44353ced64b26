"""Commands over several groups: each group carries out its part, and the answers become one.

That is possible where the parts have nothing to do with one another, which the tips of the command's entry in
the table say. Nothing makes the whole atomic: others may see one part done and another not yet. Each part is
carried out for a connection of its own, which waits and is sent elsewhere as a client would be while keys
move.

Writes of a pipeline whose keys are in several groups are carried out in the same way, and so are reads:
those of one group in their order, the groups at the same time. Where the answers to reads are too long to
wait for one another, what is missing is read again, one group after the other: then who asks for much gets it
as fast as he takes it.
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
"""So many commands of a pipeline are looked at for one that goes to another group."""
AT_ONCE = 8
"""So many parts of a command are under way: each may have a long answer."""

TOO_MUCH = b"-ERR the combined reply of all shards is too large: request fewer keys at a time\r\n"
LATER = b""
"""Stands for an answer to a read that comes again."""
NOTHING = (b"$-1\r\n", b"_\r\n")


class SubRequest(msgspec.Struct, eq=False):
    """What one group does of a command."""

    served: GroupHandle
    connection: Connection
    count: int
    """How many commands it is: one for each key where keys are replicated one by one."""
    places: list[int]
    """Where its keys are among those of the whole."""
    answers: list[bytes] = []


class FanOut(msgspec.Struct, eq=False):
    """A command whose parts are under way."""

    run: CommandGroup
    merge: Callable[[FanOut, KeyRouter], bytes] | None
    """None where it is as many commands as there are answers."""
    parts: list[SubRequest]
    waiting: deque[SubRequest]
    """Those that are not begun."""
    missing: int
    size: int = 0
    """Bytes of the answers."""


class ScatterGather(GroupHandle):
    """Stands for all groups, and takes what concerns several of them."""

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
        """Answers that wait for those of other groups."""

    def check_command(self, run: CommandGroup, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """Each goes by itself."""
        if run.looked:
            return OVERLOADED
        run.looked.append((route, args, []))
        return None

    def take(self, run: CommandGroup) -> None:
        """Begin with all parts of a command, or with none."""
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
        """Why a group cannot do its part."""
        if connection.level and connection.level not in served.guarantees.levels and not served.frozen:
            return no_such_level(served, connection.level)
        return self.admission.refusal(served, route.kind != READ, only_removes([route.command.name]))

    # -- pipelines

    def at_once(self, connection: Connection) -> CommandGroup | None:
        """Take from a queue the writes, or the reads, with which several groups can begin at the same time,
        where some of the first are such."""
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
        """Who carries out a command of that kind, where that is one group and linearizable: weaker levels
        promise an order among keys."""
        route = self.admission.joining(connection, args)
        if route is None or not route.first_key or route.kind != kind:
            return None
        served = self.directory.route_command(route, args)
        if served.closed_reason or served.frozen or (connection.level or served.level) != LINEARIZABLE:
            return None
        return served

    def _by_command(self, run: CommandGroup) -> list[SubRequest]:
        """A part for each group that has any of the commands."""
        found: dict[int, tuple[GroupHandle, list[int]]] = {}
        for place, args in enumerate(run.commands):
            served = self._group(run.connection, args, run.mode) or self.directory.unknown
            found.setdefault(served.number, (served, []))[1].append(place)
        return [
            self._part(run, served, [run.commands[place] for place in places], places)
            for served, places in found.values()
        ]

    # -- the parts

    def _by_key(self, run: CommandGroup) -> list[SubRequest]:
        """A part for each group that has any of the keys."""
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
        """A part for each group that may have some of the keys from one up to another, in the order in which
        they are wanted."""
        name, start, end, *options = run.commands[0]
        found = [
            self._part(run, served, [[name, first, last, *options]], [])
            for served, first, last in self.directory.split_range(start, end)
        ]
        return found[::-1] if b"REV" in [word.upper() for word in options] else found

    def _everywhere(self, run: CommandGroup) -> list[SubRequest]:
        """A part for each group that the command is about."""
        parts = []
        for served in self.directory.groups_covered(run.route, run.commands[0]):
            part = self._part(run, served, [run.commands[0]], [])
            part.connection.relayed = served.key  # Nobody else can do this part.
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
        connection.tokens = client.tokens  # One session: each part has seen, and will see, what is its own.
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
            self.clients.defer(connection)  # One long answer in a turn is enough.

    # -- the answers

    def _answered(self, scatter: FanOut, part: SubRequest) -> None:
        """Keep the next answers of a part, as far as all together are not too much."""
        output, part.connection.output = part.connection.output, []
        bounds = self.context.bounds
        # What can come again leaves room for what cannot.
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
        """An answer is too long to wait for the others: whatever is not there yet is read later."""
        scatter.waiting.clear()
        for part in scatter.parts:
            part.answers += [LATER] * (part.count - len(part.answers))
            part.connection.end()
            part.connection.queue.clear()
        self.kept_bytes -= scatter.size
        self._finish(scatter)

    def _finish_all(self, scatter: FanOut) -> None:
        """Answer the commands of a pipeline; reads from the first on whose answer was too long come again."""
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
        """All answers are there."""
        run = scatter.run
        if scatter.merge is None:
            self._finish_all(scatter)
            return
        answers = [answer for part in scatter.parts for answer in part.answers]
        if not run.route.first_key:
            asked = [part.served for part in scatter.parts]
            if MOVED in answers or asked != list(self.directory.groups_covered(run.route, run.commands[0])):
                # Others have keys now. To do all of it again does no harm.
                self.clients.return_to(run.connection, run.commands, hold=True)
                return
        error = error_of(answers, writes=run.route.kind != READ)
        self.clients.deliver([run], [error or scatter.merge(scatter, self.directory)])


# -- how answers become one


def _total(scatter: FanOut, directory: KeyRouter) -> bytes:
    return resp.integer(sum([int(answer[1:-2]) for part in scatter.parts for answer in part.answers]))


def _in_order(scatter: FanOut, directory: KeyRouter) -> bytes:
    """One answer for each key, in the order of the keys."""
    found: dict[int, bytes] = {}
    for part in scatter.parts:
        items = [item for answer in part.answers for item in _items(answer)]
        found.update(zip(part.places, items, strict=True))
    return resp.array([found[place] for place in range(len(found))])


def _first(scatter: FanOut, directory: KeyRouter) -> bytes:
    return scatter.parts[0].answers[0]


def _any(scatter: FanOut, directory: KeyRouter) -> bytes:
    """Any answer that is something."""
    found = [part.answers[0] for part in scatter.parts if part.answers[0] not in NOTHING]
    number = -scatter.parts[0].connection.number
    return found[number % len(found)] if found else scatter.parts[0].answers[0]


def _together(scatter: FanOut, directory: KeyRouter) -> bytes:
    """All keys, but those that others have now."""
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
    """Keys up to the first place to which all groups have come, which is the next cursor: a cursor is a place
    in the order of hashes, and each group goes on there in its own."""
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
    """Keys in their order, as many as were asked for, up to where a group has stopped."""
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
    """Where a key is in the order of its group."""
    return xxh3_64_intdigest(key if served.has_log else CLIENT + key)


def _has(directory: KeyRouter, served: GroupHandle, key: bytes) -> bool:
    return directory.route_key(key).number == served.number


def _end(data: bytes, start: int) -> int:
    """Where the string or null ends that begins there."""
    end = data.index(b"\r\n", start) + 2
    size = int(data[start + 1 : end - 2]) if data[start] == 0x24 else -1  # "$"
    return end if size < 0 else end + size + 2


def _data(item: bytes) -> bytes:
    return item[item.index(b"\r\n") + 2 : -2]


def _items(answer: bytes) -> list[bytes]:
    """The strings of an array, as they are encoded."""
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
"""By the tips of a command. Others, such as those by which all keys change or none, cannot be in parts."""


def in_parts(route: CommandInfo) -> bool:
    """Whether several groups can carry out a command, each its part."""
    return frozenset(route.command.tips) in MERGES
