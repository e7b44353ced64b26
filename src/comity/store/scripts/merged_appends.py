"""Merges the XADD commands on one stream, because job queues log an event for each step of each job.

The commands need not be consecutive: a write that does not name the stream may overtake them. As with
`merged_pushes`, merging is a local choice, and a replica reaches the same state without it.
"""

from __future__ import annotations

from collections.abc import Iterable

from comity.store.state.context import CommandContext
from comity.store.types.streams.entries import NODE_ENTRIES
from comity.store.types.streams.state import MAX_ID_PART, metadata_of, pack
from comity.store.values.value import STREAM, Value

_SPELLINGS = frozenset({b"XADD", b"xadd"})
_MAY_OVERTAKE = frozenset(
    spelling
    for name in (
        b"DECR DEL EXPIRE HDEL HINCRBY HMSET HSET INCR INCRBY LMOVE LPOP LPUSH LREM LTRIM PEXPIRE RPOP "
        b"RPOPLPUSH RPUSH SADD SET SREM XADD ZADD ZPOPMIN ZREM"
    ).split()
    for spelling in (name, name.lower())
)
"""Common writes that access only the keys that they name."""
_MAX_LENGTH_DIGITS = 9


def approximate_excess(length: int, added: int, max_length: int) -> int:
    """Return how many entries `MAXLEN ~ max_length` removes from a stream that has had `added` entries in
    total. `max_length` must be positive.
    """
    excess = length - max_length - (added - max_length) % NODE_ENTRIES
    return excess if excess > 0 else 0  # noqa: FURB136 - `max` is slower


class _PendingEntries:
    """The entries that are yet to be appended to a stream that the current log entry has already saved."""

    __slots__ = ("_added", "_entries", "_length", "_max_length", "_options", "_value", "key")

    def __init__(self, key: bytes, value: Value) -> None:
        self.key = key
        self._value = value
        self._length = len(value.trees[0])
        self._added = metadata_of(value).added
        self._entries: list[list[bytes]] = []
        self._options: list[bytes] = []
        """The last valid `MAXLEN ~ N *`, whose N is `_max_length`."""
        self._max_length = 0

    def add(self, args: list[bytes]) -> bool:
        """Accept an XADD on the stream if it is valid, generates its ID and trims nothing."""
        if len(args) > 4 and len(args) % 2 and args[2] == b"*":
            self._entries.append(args[3:])
            return True
        if len(args) < 8 or len(args) % 2:
            return False
        if (options := args[2:6]) != self._options:
            name, sign, text, entry_id = options
            if (name, sign, entry_id) != (b"MAXLEN", b"~", b"*"):
                return False
            if not text.isdigit() or text.startswith(b"0") or len(text) > _MAX_LENGTH_DIGITS:
                return False
            self._options, self._max_length = options, int(text)
        growth = len(self._entries) + 1
        if approximate_excess(self._length + growth, self._added + growth, self._max_length):
            return False
        self._entries.append(args[6:])
        return True

    def append(self, now_ms: int) -> None:
        """Append the accepted entries, with consecutive IDs."""
        if count := len(self._entries):
            metadata = metadata_of(self._value)
            first = max(now_ms << 64, int.from_bytes(metadata.last) + 1)
            ids = [number.to_bytes(16) for number in range(first, first + count)]
            self._value.trees[0].append_all(ids, list(map(pack, self._entries)))
            self._value.metadata = metadata._replace(last=ids[-1], added=metadata.added + count)


def _begin_merging(ctx: CommandContext, key: bytes) -> _PendingEntries | None:
    """Return an empty list of entries for a stream to which XADD has just added one, if they may wait."""
    value = ctx.value(key, STREAM)
    # A stream takes a collection ID when it first splits, so until then its order among the writes matters.
    if value is None or not value.rows.collection_id:
        return None
    is_nearly_exhausted = int.from_bytes(metadata_of(value).last) >> 64 == MAX_ID_PART
    return None if is_nearly_exhausted else _PendingEntries(key, value)


def execute_merging_appends(ctx: CommandContext, commands: Iterable[list[bytes]]) -> None:
    """Execute writes whose replies are not needed. The change feed must have no listeners.

    A stream's first XADD is executed as usual, because a log entry charges a collection's memory at its first
    write to it.
    """
    pending: _PendingEntries | None = None
    execute = ctx.execute
    for args in commands:
        name = args[0] if args else b""
        if pending is not None:
            if name in _SPELLINGS and len(args) > 1 and args[1] == pending.key and pending.add(args):
                continue
            if pending.key in args or name not in _MAY_OVERTAKE:
                pending.append(ctx.now_ms)
                pending = None
        ctx.reply_budget = 1
        reply = execute(ctx, args)
        if pending is None and name in _SPELLINGS and reply.startswith(b"$"):
            pending = _begin_merging(ctx, args[1])
    if pending is not None:
        pending.append(ctx.now_ms)
