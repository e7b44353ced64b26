"""Counts failures, latencies, hits and misses for the commands of a request.

A pipeline is counted by command name, with loops that run in C wherever all its commands are alike.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import product
from operator import attrgetter, itemgetter

import hiredis

from comity.node.clients.command_info import LOCAL, CommandIndex, CommandInfo, without_once
from comity.node.clients.connection import Connection
from comity.node.clients.failures import FailureLog
from comity.node.runtime.metrics import Histogram, Metrics
from comity.store.command_table import keys_of

NULL_REPLIES = (b"$-1\r\n", b"_\r\n")
_ERROR_FIRST_BYTE = ord("-")
_GET_SPELLINGS = frozenset({b"GET", b"get"})
_CLIENT_SPELLINGS = frozenset(map(bytes, product(*zip(b"CLIENT", b"client", strict=True))))
_MISSING_KEY_REPLIES: tuple[object, ...] = (None, b"", b"none", 0, -1, -2, [], {}, [b"0", []])
"""The decoded replies with which reads may answer if their key does not exist."""
_MAX_MISSING_KEY_REPLY_BYTES = 16
"""A longer reply shows that its key exists, unless the command is in `_VARIABLE_LENGTH_COMMANDS`."""
_VARIABLE_LENGTH_COMMANDS = frozenset(
    {"mget", "json.mget", "hmget", "smismember", "zmscore", "geopos", "geohash"}
)
"""The commands whose reply for a missing key grows with their arguments."""
_LOCAL_DATA_COMMANDS = frozenset(
    {"exec", "watch", "swapdb", "publish", "spublish", "comity.siblings", "comity.signed", "comity.changes"}
)
_first, _looks_up_keys = itemgetter(0), attrgetter("looks_up_keys")


def has_error(replies: Sequence[bytes]) -> bool:
    """Return whether any of the replies is an error."""
    return _ERROR_FIRST_BYTE in map(_first, replies)


class CommandStats:
    """Updates a node's statistics for answered commands."""

    def __init__(
        self,
        metrics: Metrics,
        index: CommandIndex,
        key_exists: Callable[[int, bytes], bool],
        failures: FailureLog,
    ) -> None:
        self.failures = failures
        self.metrics = metrics
        self.index = index
        self.key_exists = key_exists
        """Returns whether a replica on this node has a key in a database."""

    def by_command(self, commands: Sequence[list[bytes]]) -> list[tuple[CommandInfo, int]]:
        """Return each known command with its number of occurrences, separately for each spelling of
        its name.
        """
        names = list(map(_first, commands))
        if not _CLIENT_SPELLINGS.isdisjoint(names):
            names = list(map(_first, map(without_once, commands)))
        if names and names.count(names[0]) == len(names):
            info = self.index.find(names[0])
            return [(info, len(names))] if info else []
        counts = Counter(names)
        return [(info, count) for name, count in counts.items() if (info := self.index.find(name))]

    def count_errors(
        self,
        connection: Connection,
        first: CommandInfo,
        commands: Sequence[list[bytes]],
        replies: Sequence[bytes],
    ) -> None:
        """Count the error replies by code and by command. `first` is the first command as the
        client sent it, because `commands` may hold its internal form.
        """
        for position, reply in enumerate(replies):
            if reply[:1] == b"-":
                self.metrics.error(reply)
                info = self.index.find(without_once(commands[position])[0]) if position else first
                if info is not None:
                    info.failed += 1
                args = commands[position] if position < len(commands) else ()
                self.failures.add(connection, args, reply, info.label if info else "")

    def observe_pipeline(self, commands: Sequence[list[bytes]], took_ns: int) -> None:
        """Record the latency of commands that were answered together, each under its own name."""
        for info, count in self.by_command(commands):
            self.metrics.observe(info.name, took_ns, count)

    def data_latency(self) -> dict[str, Histogram]:
        """Return the histograms of the commands that use data. PING, INFO and the like would make an idle
        node look busy, and a slow one fast.
        """
        return {
            name: histogram
            for name, histogram in self.metrics.latency.items()
            if (info := self.index.find(name.encode())) is None
            or info.kind != LOCAL
            or info.is_search
            or name in _LOCAL_DATA_COMMANDS
        }

    # -- hits and misses

    def count_lookups(
        self, database: int, commands: Sequence[list[bytes]], replies: list[bytes], failed: bool
    ) -> None:
        """Count a hit or a miss for each key that the commands have read. `failed` says that some replies
        may be errors.
        """
        names, metrics = set(map(_first, commands)), self.metrics
        if names and names <= _GET_SPELLINGS and not failed:
            misses = sum(map(replies.count, NULL_REPLIES))
            metrics.keyspace_misses += misses
            metrics.keyspace_hits += len(replies) - misses
            return
        readers = {name: info for name in names if (info := self.index.find(name)) and info.looks_up_keys}
        if not readers:
            return
        for args, reply in zip(commands, replies, strict=False):
            info = readers.get(args[0])
            if info is None or reply[:1] == b"-":
                continue
            short = len(reply) <= _MAX_MISSING_KEY_REPLY_BYTES
            if short and info.single_key and info.first_key == 1 and _proves_key(reply):
                metrics.keyspace_hits += 1
            elif short or info.name in _VARIABLE_LENGTH_COMMANDS:
                self._count_lookup(database, info, args, _decode(reply))
            elif info.single_key:
                metrics.keyspace_hits += 1
            else:
                self._count_lookup(database, info, args, None)

    def count_transaction(
        self, connection: Connection, queued: Sequence[tuple[CommandInfo, list[bytes]]], reply: bytes
    ) -> None:
        """Count the hits, misses and errors within the reply to EXEC."""
        if b"\r\n-" not in reply and not any(map(_looks_up_keys, map(_first, queued))):
            return
        results = _decode(reply)
        if not isinstance(results, list):
            return
        if b"\r\n-" not in reply and all(info.name == "get" for info in set(map(_first, queued))):
            misses = results.count(None)
            self.metrics.keyspace_hits += len(results) - misses
            self.metrics.keyspace_misses += misses
            return
        for (info, args), result in zip(queued, results, strict=False):
            if isinstance(result, hiredis.ReplyError):
                self.count_nested_error(connection, info, args, b"-" + str(result).encode(errors="replace"))
            elif info.looks_up_keys:
                self._count_lookup(connection.database, info, args, result)

    def count_nested_error(
        self, connection: Connection, info: CommandInfo, args: list[bytes], error: bytes
    ) -> None:
        """Count the failure of one command of a transaction."""
        self.metrics.error(error)
        self.failures.add(connection, args, error)
        info.failed += 1

    def _count_lookup(self, database: int, info: CommandInfo, args: list[bytes], result: object) -> None:
        """Count the keys of one read. If its decoded reply does not tell whether a key exists, as when HGET
        returns null, ask the local replica.
        """
        keys = keys_of(info.command, args)
        if info.name == "get":
            hits = int(result is not None)
        elif info.name == "mget" and isinstance(result, list):
            hits = len(result) - result.count(None)
        elif info.name in ("exists", "touch") and isinstance(result, int):
            hits = result
        elif len(keys) == 1 and not _may_be_missing(result):
            hits = 1
        else:
            hits = sum([self.key_exists(database, key) for key in keys])
        self.metrics.keyspace_hits += hits
        self.metrics.keyspace_misses += len(keys) - hits


@lru_cache(maxsize=1024)
def _proves_key(reply: bytes) -> bool:
    """Return whether a short reply to a read of one key shows that the key exists."""
    return not _may_be_missing(_decode(reply))


def _may_be_missing(result: object) -> bool:
    """Return True if a decoded reply could be that of a read whose key does not exist."""
    return result in _MISSING_KEY_REPLIES or (isinstance(result, list) and not any(result))


def _decode(reply: bytes) -> object:
    """Decode a reply. Return None for one that hiredis rejects, such as a script's deeply nested table."""
    reader = hiredis.Reader()
    reader.feed(reply)
    try:
        return reader.gets()
    except hiredis.ProtocolError, TypeError:  # A map whose keys are arrays raises TypeError.
        return None
