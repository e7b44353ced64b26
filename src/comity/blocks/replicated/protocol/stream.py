"""The commands on a replicated object's stream, as generators that perform no I/O.

A generator yields a command, and is sent the reply or thrown a `CommandError`.
"""

import logging
from collections.abc import Generator
from typing import Any, NamedTuple

from comity.blocks._durable_keys import UnsuitableKeyspaceError, check_keyspace
from comity.blocks.replicated.calls import CopyStoppedError
from comity.blocks.replicated.protocol import entries
from comity.blocks.replicated.protocol.entries import Entry, Leave, Snapshot, State
from comity.client.errors import TRANSIENT_ERRORS
from comity.formats.calls import Command, CommandError, IndeterminateError

PAGE_ENTRIES = 256
LINEARIZABLE = ("COMITY.AT", "linearizable")
_CREATE = "if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('XADD', KEYS[1], '*', ARGV[1], ARGV[2]) end"
_TRIM = """
local epoch, last = string.match(redis.call('COMITY.LASTID', KEYS[1])[1], '(%d+)%-(%d+)')
if epoch == ARGV[1] and tonumber(last) >= tonumber(ARGV[3]) then
    redis.call('XTRIM', KEYS[1], 'MINID', epoch .. '-' .. ARGV[2])
end
"""
_NO_EFFECT = Leave(b"", None)
"""An entry that changes nothing in either format, because no copy has this name."""


class StreamReplacedError(CopyStoppedError):
    """The stream no longer has the entries that this copy has read."""

    def __init__(self) -> None:
        super().__init__("its stream was deleted, evicted or restored to an earlier time")


class Rest(NamedTuple):
    """A copy has nothing to do for `seconds`, as long as `command` returns `reply`."""

    seconds: float
    command: Command
    reply: object


class Pause(NamedTuple):
    """Yielded instead of a command, to let time pass. A new call ends an idle pause."""

    seconds: float
    is_idle: bool = False
    rest: Rest | None = None
    """A driver that polls on behalf of the copy may extend the pause to this."""


type Steps[T] = Generator[Command | Pause, Any, T]


def is_transient(error: CommandError) -> bool:
    """Return whether the same command may succeed later."""
    return isinstance(error, IndeterminateError) or error.prefix in (*TRANSIENT_ERRORS, "BUSY")


def _parse_entry(text: bytes, fields: list[bytes]) -> tuple[int, Entry]:
    index, entry = entries.parse_id(text)[1], entries.decode(fields)
    if isinstance(entry, Snapshot | State) and 0 < index <= entry.index:
        return index, _NO_EFFECT  # A restore removed its checkpoint while it was on its way.
    return index, entry


class Stream:
    """The stream in the key `key`. Its methods raise `StreamReplacedError` if it has been replaced."""

    def __init__(self, key: str, *, accept_lost_writes: bool = False) -> None:
        self.key = key
        self._accepts_lost_writes = accept_lost_writes
        self._epoch = 0
        self._ask_last_id = ("COMITY.LASTID", key)

    def open(self, initial: Entry | None) -> Steps[None]:
        """Check that the store is safe for the stream, and create it with `initial` unless it exists."""
        try:
            yield from check_keyspace(self.key, accept_lost_writes=self._accepts_lost_writes)
        except UnsuitableKeyspaceError as error:
            raise CopyStoppedError(str(error)) from None
        if not (yield from self._last_id())[0] and initial is not None:
            yield ("EVAL", _CREATE, 1, self.key, *entries.fields_of(initial))
            logging.getLogger("comity").info("%s did not exist, so it starts as a new object", self.key)
        self._epoch, _ = yield from self._last_id()
        if not self._epoch:
            raise CopyStoppedError("it does not exist in this store")

    def last_index(self, at_least: int) -> Steps[int]:
        """Return the index of the last entry. Every append that has returned is included."""
        epoch, index = yield from self._last_id()
        if epoch != self._epoch or index < at_least:
            raise StreamReplacedError
        return index

    def append(self, entry: Entry) -> Steps[int | None]:
        """Append an entry and return its index, or None if the stream does not exist."""
        reply = yield ("XADD", self.key, "NOMKSTREAM", f"{self._epoch}-*", *entries.fields_of(entry))
        return None if reply is None else entries.parse_id(reply)[1]

    def read(self, first: int, count: int = PAGE_ENTRIES) -> Steps[list[tuple[int, Entry]]]:
        """Return some of the entries from the index `first` on, with their indexes."""
        command = (*LINEARIZABLE, "XRANGE", self.key, f"{self._epoch}-{first}", self._epoch)
        try:
            reply = yield (*command, "COUNT", count)
        except CommandError as error:
            if is_transient(error):
                raise
            reply = yield (*command, "COUNT", 1)  # The page may have been too large.
        try:
            return [_parse_entry(text, fields) for text, fields in reply]
        except ValueError as error:
            raise CopyStoppedError(f"an entry of its stream cannot be read: {error}") from error

    def trim(self, first: int, last: int) -> Steps[None]:
        """Remove the entries before the index `first`, provided that the stream still reaches `last`.

        The check is atomic with the removal, which could otherwise empty a stream that was just restored.
        A client that may not run scripts trims without it.
        """
        try:
            yield ("EVAL", _TRIM, 1, self.key, self._epoch, first, last)
        except CommandError as error:
            if is_transient(error):
                raise
            yield ("XTRIM", self.key, "MINID", f"{self._epoch}-{first}")

    def rest(self, seconds: float, last: int) -> Rest:
        """Return a rest that ends early once `last` is no longer the last index."""
        return Rest(seconds, self._ask_last_id, [b"%d-%d" % (self._epoch, last)])

    def _last_id(self) -> Steps[tuple[int, int]]:
        (text,) = yield (*LINEARIZABLE, *self._ask_last_id)
        return entries.parse_id(text)
