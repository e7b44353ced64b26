"""The rows through which processes exchange messages. The functions with an `engine` block.

    h  process ID             the `Head` of a process's log
    i                         follows all heads, so that one scan shows that there are no more
    l  process ID + number    a `Part` of that log
    s, t                      see `script_rows`

They have a namespace of their own, which does not depend on the format of the keys. It has no description and
no row in the area of keys, so a release that does not know it takes it for an empty shard.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple, cast

import msgspec

from comity.keyspaces.backends.datasets import MESSAGES_PREFIX
from comity.protocols.engine.contract import (
    ANY,
    DESCRIPTION,
    ERASED,
    Abilities,
    Commit,
    Engine,
    Range,
    Rejected,
    Row,
    Space,
    TransactionalEngine,
    end_of,
)

HEADS, END_OF_HEADS, PARTS = b"h", b"i", b"l"
HEADS_PER_SCAN, PARTS_PER_SCAN = 256, 16
MAX_SINGLE_DELETIONS = 32
"""More parts are deleted as a range, which makes the other processes' commits wait."""


class Process(msgspec.Struct, frozen=True):
    """What the status shows of a process."""

    host: str
    redis: str
    version: str


class Head(msgspec.Struct, frozen=True):
    """The state of one process's log. Each of its commits rewrites this row."""

    process: Process
    # The number of that commit, which serves as a heartbeat.
    commits: int
    # The number of the next part.
    end: int
    # For each process whose head this one has seen, the first part that it may read.
    readers: dict[bytes, int]
    # How many gaps this process has found in the others' logs.
    gaps: int
    has_left: bool


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A batch, or as much of it as fits into a row."""

    is_first: bool
    is_last: bool
    data: bytes


class Log(NamedTuple):
    """A log as a poll has found it."""

    head: Head
    version: int
    """That of the head's row."""
    parts: dict[int, Part]
    """The first unread parts, by number."""


class Poll(NamedTuple):
    """All logs by process ID, and the limits of their backend."""

    logs: dict[bytes, Log]
    abilities: Abilities


class Append(NamedTuple):
    """A change of a process's own log."""

    head: Head
    part: Part | None
    """The new last part, if there is one."""
    trimmed: range
    """The numbers of the parts to delete."""


class MessageRows:
    """The logs of the processes whose database 0 has the namespace `keys_space`."""

    def __init__(self, keys_space: str) -> None:
        self._keys_space = Space(keys_space, ERASED - 1)
        self._space = Space(MESSAGES_PREFIX + keys_space, 0)

    def poll(self, reader: bytes, positions: Mapping[bytes, int], engine: Engine) -> Poll:
        """Read all heads, and the next parts of each log that names `reader`. Skip unreadable rows."""
        logs = {}
        for row in self._heads(engine) if engine.abilities.transaction_rows else ():
            with suppress(msgspec.MsgspecError, UnicodeDecodeError):
                head = msgspec.msgpack.decode(row.value or b"", type=Head)
                logs[row.place.removeprefix(HEADS)] = Log(head, row.version, {})
        for owner, (head, _, parts) in logs.items():
            if (start := positions.get(owner, head.readers.get(reader, head.end))) >= head.end:
                continue
            for row in engine.scan(self._space, *_parts_of(owner, start, head.end), PARTS_PER_SCAN):
                with suppress(msgspec.MsgspecError):
                    parts[int.from_bytes(row.place[-8:])] = msgspec.msgpack.decode(
                        row.value or b"", type=Part
                    )
        return Poll(logs, engine.abilities)

    def _heads(self, engine: Engine) -> list[Row]:
        found, start = list[Row](), HEADS
        try:
            while page := engine.scan(self._space, start, end_of(END_OF_HEADS), HEADS_PER_SCAN):
                found += page
                if page[-1].place == END_OF_HEADS:
                    return found[:-1]
                start = page[-1].place + b"\0"
        except Rejected:  # The namespace may be missing. Any other error recurs below.
            # A backend without the keys may await a restore, which new tables would obstruct.
            engine.read(self._keys_space, [DESCRIPTION])
            engine.fence(self._space)
            if engine.scan(self._space, HEADS, END_OF_HEADS, 1):
                raise
        return found

    def append(self, owner: bytes, version: int, change: Append, engine: Engine) -> bool:
        """Change a log if its head has this version, and return whether it had."""
        head, part, trimmed = change
        rows, cleared = [Row(HEADS + owner, msgspec.msgpack.encode(head), ANY)], []
        if head.commits == 1:
            rows.append(Row(END_OF_HEADS, END_OF_HEADS, ANY))
        if part is not None:
            rows.append(Row(_place(owner, head.end - 1), msgspec.msgpack.encode(part), ANY))
        if len(trimmed) > min(MAX_SINGLE_DELETIONS, engine.abilities.transaction_rows - len(rows)):
            cleared.append(_parts_of(owner, trimmed.start, trimmed.stop))
        else:
            rows += [Row(_place(owner, number), None, ANY) for number in trimmed]
        return self._commit(engine, Commit({HEADS + owner: version}, (), cleared, rows))

    def remove(self, logs: Iterable[tuple[bytes, Log]], engine: Engine) -> None:
        """Delete each of these logs, unless its process has written since."""
        for owner, log in logs:
            parts, head = [_parts_of(owner, 0, log.head.end + 1)], Row(HEADS + owner, None, ANY)
            self._commit(engine, Commit({head.place: log.version}, (), parts, [head]))

    def _commit(self, engine: Engine, commit: Commit) -> bool:
        return not cast("TransactionalEngine", engine).commit(self._space, commit)


def _place(owner: bytes, number: int) -> bytes:
    return PARTS + owner + number.to_bytes(8)


def _parts_of(owner: bytes, start: int, end: int) -> Range:
    return Range(_place(owner, start), _place(owner, end))
