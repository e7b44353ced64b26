"""Slows the senders of commands whose large replies cannot be produced again.

These are transactions, scripts, writes that return values, and reads among writes. Before they start, room is
reserved for the replies that they are expected to have, and a connection starts only a limited amount at a
time. The forecast comes from the sizes of their keys, and from the connection's last such replies. Its first
such command runs alone, to find that out.

If a forecast was too low, the node keeps the replies even beyond its account (`runtime.request_memory`), and
starts no further command of that kind until they are read.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, product, starmap
from operator import itemgetter

from comity.node.clients.command_info import LOCAL, LOG, READ, CommandInfo, without_once
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN, ClientManager
from comity.node.dispatch.reply_sizes import WHOLE_VALUES, key_bytes, returns_one_element
from comity.node.groups.base import RemoteGroup
from comity.node.groups.router import KeyRouter
from comity.node.runtime.request_memory import SMALL_BYTES
from comity.replica import NEVER
from comity.store.command_table import keys_of

SAMPLES = 32
"""About this many commands of a pipeline or transaction, and keys of a command, are looked up."""
DECAY = 4
"""After small replies, the forecast falls by at most this factor."""

RETURNING_WRITES = frozenset(
    {
        *("getdel", "getex", "getset", "hgetdel", "hgetex", "json.arrpop", "sort"),
        *("lpop", "rpop", "lmpop", "lmove", "rpoplpush", "spop", "zpopmin", "zpopmax", "zmpop"),
        *("xclaim", "xautoclaim", "xreadgroup", "georadius", "georadiusbymember"),
    }
)
"""The writes that always return stored data. SET does so with its option GET."""

_GET_OPTION = frozenset(map(bytes, product(b"Gg", b"Ee", b"Tt")))
_name, _set_options = itemgetter(0), itemgetter(slice(3, None))

_Command = tuple[CommandInfo, list[bytes]]


class ReplyForecast:
    """Decides how many of a connection's queued commands may start. It is consulted only on a node that
    `RequestMemory.has_large_data`.
    """

    def __init__(self, clients: ClientManager, router: KeyRouter) -> None:
        self._router, self._room, self._find = router, clients.output_room, clients.command_index.find
        self._max_bytes = min(READ_BYTES_PER_TURN, clients.context.memory.floor_bytes)
        """The replies that one connection may have in progress, unless a single one is larger."""

    def admits(self, connection: Connection) -> bool:
        """Return whether the first queued command may start. If not, the connection is resumed later."""
        forecast, position = connection.forecast, connection.position
        if position < forecast.end < NEVER or not _has_sender(connection):
            return True
        if not connection.outstanding:
            _learn(connection)
        elif forecast.must_drain:
            return False
        count, values, size = self._plan(connection)
        if values and connection.number > 0 and self._room.is_overdrawn:
            size = max(size, SMALL_BYTES + 1)
        total = forecast.expected_bytes + size
        if (connection.outstanding and total > self._max_bytes) or not self._reserve(connection, total):
            forecast.must_drain = True
            if not connection.outstanding:
                self._room.wait(connection, total)
            return False
        forecast.must_drain = count < len(connection.queue) or bool(values and forecast.reply_bytes is None)
        forecast.end, forecast.expected_bytes = position + count, total
        forecast.values += values
        return True

    def may_bypass(self, connection: Connection, args: list[bytes]) -> bool:
        """Return whether an idle client's write may start without `admits`, because its reply is small."""
        command = self._parse(args)
        if command is None or not _returns_values(*command):
            return True
        return self._is_predictable(connection) and _admit_if_small(
            connection, 1, 1, self._reply_bytes(connection, *command)
        )

    def transaction_may_bypass(self, connection: Connection, commands: Sequence[_Command]) -> bool:
        """Like `may_bypass`, for a whole transaction."""
        if not any(starmap(_returns_values, commands)):
            return True
        return self._is_predictable(connection) and _admit_if_small(
            connection, len(commands) + 2, *self._transaction(connection, commands)
        )

    def _is_predictable(self, connection: Connection) -> bool:
        _learn(connection)
        return not self._room.is_full and connection.forecast.reply_bytes is not None

    def _reserve(self, connection: Connection, size: int) -> bool:
        needs_room = connection.number > 0 and (size > SMALL_BYTES or self._room.is_called(connection.number))
        return not needs_room or self._room.reserve(connection, size)

    def _parse(self, args: list[bytes]) -> _Command | None:
        args = without_once(args)
        info = self._find(args[0])
        return (info, args) if info is not None and info.min_args <= len(args) <= info.max_args else None

    def _plan(self, connection: Connection) -> tuple[int, int, int]:
        """Return how many commands may start together, how many of them return values, and their size."""
        queue = connection.queue
        if not self._needs_forecast(queue):
            return len(queue), 0, 0
        values = total = size = 0
        is_first = connection.number > 0 and connection.forecast.reply_bytes is None
        stride = 1 + len(queue) // SAMPLES
        for at, request in self._unrepeatable_requests(connection):
            if isinstance(request, list):
                found, size = self._transaction(connection, request)
            else:
                found = 1
                if values % stride == 0:  # The others count as much as the last sample.
                    size = self._reply_bytes(connection, *request)
            if found:
                if values and (is_first or total + size > self._max_bytes):
                    return at, values, total
                values, total = values + found, total + size
        return len(queue), values, total

    def _needs_forecast(self, queue: Sequence[list[bytes]]) -> bool:
        """Return False if a queue has no unrepeatable request, as far as that is clear without parsing it."""
        infos = list(filter(None, map(self._find, set(map(_name, queue)))))
        names, kinds = {info.name for info in infos}, {info.kind for info in infos}
        return (
            {LOG, READ} <= kinds
            or not names.isdisjoint(("exec", "client"))
            or any(info.runs_script or info.name in RETURNING_WRITES for info in infos)
            or ("set" in names and not _GET_OPTION.isdisjoint(chain.from_iterable(map(_set_options, queue))))
        )

    def _unrepeatable_requests(
        self, connection: Connection
    ) -> Iterator[tuple[int, _Command | list[_Command]]]:
        """Yield each queued command that returns values and cannot run again, with its position. For an EXEC,
        yield the list of its transaction's commands.
        """
        opened = connection.multi.commands
        queued: list[_Command] | None = None if opened is None else []
        last_write = self._last_write(connection)
        for at, command in enumerate(map(self._parse, connection.queue)):
            if command is None:
                continue
            info, args = command
            if info.name == "exec":
                yield at, [*(opened or ()), *(queued or ())]
                opened = queued = None
            elif info.name == "multi":
                opened, queued = None, []
            elif info.name == "discard":
                opened = queued = None
            elif queued is not None:
                queued.append(command)
            elif (
                info.kind == READ
                and at > last_write
                and not (last_write >= 0 and self._is_remote(connection, *command))
            ):
                continue  # It can run again. At a gateway, it would travel with the writes.
            elif _returns_values(info, args):
                yield at, command

    def _last_write(self, connection: Connection) -> int:
        """Return the position in the queue of the last command that may write, or -1."""
        for back, info in enumerate(map(self._find, map(_name, reversed(connection.queue)))):
            if info is not None and (info.kind == LOG or info.runs_script or info.name in ("exec", "client")):
                return len(connection.queue) - 1 - back
        return -1

    def _is_remote(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
        table = self._router.tables[connection.database]
        return table.exists and isinstance(table.route_command(info, args), RemoteGroup)

    def _transaction(self, connection: Connection, commands: Sequence[_Command]) -> tuple[int, int]:
        """Return how many commands of a transaction return values, and the size of those."""
        stride = 1 + len(commands) // SAMPLES | 1  # An even one could miss every read between two writes.
        sample = filter(None, [self._parse(args) for _, args in commands[::stride]])
        sizes = [self._reply_bytes(connection, *each) for each in sample if _returns_values(*each)]
        return stride * len(sizes), stride * sum(sizes)

    def _reply_bytes(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> int:
        """Return the expected size of a reply. A key's size says little about a part of it, or a script."""
        known = connection.forecast.reply_bytes if connection.number > 0 else 0
        if (known is not None and info.name not in WHOLE_VALUES) or returns_one_element(info, args):
            return known or 0
        table, keys = self._router.tables[connection.database], keys_of(info.command, args)
        stride, size = 1 + len(keys) // SAMPLES, 0
        for key in keys[::stride] if table.exists else ():
            if (stored := key_bytes(table, key)) is None:
                return known or 0
            size += stride * stored
        return size if info.name in WHOLE_VALUES else min(size, READ_BYTES_PER_TURN)


def _has_sender(connection: Connection) -> bool:
    """Return whether a connection has the whole requests of a client, of this node or of another."""
    is_proxied = connection.proxied_group != NO_GROUP
    return connection.number > 0 or (is_proxied and not (connection.is_subrequest or connection.is_internal))


def may_return_values(info: CommandInfo, length: int) -> bool:
    """Return False if no data command with this name and number of arguments returns stored data."""
    return info.kind == READ or info.name in RETURNING_WRITES or (info.name == "set" and length > 3)


def _returns_values(info: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a command returns stored data soon. One that blocks would keep its room too long."""
    if info.name == "set":
        return not _GET_OPTION.isdisjoint(args[3:])
    if info.may_block and info.blocks_with(args):
        return False
    return info.runs_script or (info.kind != LOCAL and (info.kind == READ or info.name in RETURNING_WRITES))


def _admit_if_small(connection: Connection, count: int, values: int, size: int) -> bool:
    """If the replies to the next `count` commands need no room, have them measured and return True."""
    if size > SMALL_BYTES:
        return False
    connection.forecast.values, connection.forecast.end = values, connection.position + count
    return True


def _learn(connection: Connection) -> None:
    """Measure the replies to the commands that were admitted last. None may be outstanding."""
    forecast, produced = connection.forecast, connection.sent_bytes + sum(map(len, connection.output))
    if forecast.values:
        count = forecast.values + max(0, connection.position - forecast.end)
        average = (produced - forecast.produced_bytes) // count
        forecast.reply_bytes = max(average, (forecast.reply_bytes or 0) // DECAY)
    forecast.values = forecast.expected_bytes = 0
    forecast.produced_bytes, forecast.must_drain = produced, False
