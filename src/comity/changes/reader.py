"""Turns the replies of COMITY.CHANGES into pages, after listing the current contents if they are wanted.

The listing starts after a cursor has been taken, and is linearizable. A key that does not change meanwhile is
therefore listed with its value, and any other key has a later event with its whole new state. So the listing
need not be a snapshot, and the reads of one key need not be atomic.

While the listing lasts, a page's cursor is `contents:POSITION:CURSOR`. Positions of SCAN never expire and
work on any node, so a consumer that restarts continues the listing.
"""

import logging
import math
import re
from collections.abc import Generator, Sequence
from typing import Any, NamedTuple

from comity.changes.pages import CONTENTS, BadCursorError, Change, Page
from comity.formats import phrases

NOW, OLDEST, SCOPE = "$", "0", "SCOPE"
UNFINISHED = "+"
"""Ends the cursor of an empty page if the node has not yet searched all events for the prefix."""
STARTS = ("now", "oldest", CONTENTS)
"""Where a consumer that has no cursor can start."""
MAX_VALUE_BYTES = 64 << 10
"""The longest value that an event carries."""
STRING, JSON = b"string", b"ReJSON-RL"
"""The types whose values events carry."""
NO_SUCH_KEY = -2
"""The reply of PEXPIRETIME."""
LINEARIZABLE = "linearizable"
RETRIED_CODES = frozenset({None, "CLUSTERDOWN", "INDETERMINATE", "LOADING", "TRYAGAIN"})
"""The failures that pass. The reader only reads, so it can repeat a command whose outcome is unknown."""
INITIAL_BACKOFF_S, MAX_BACKOFF_S = 0.05, 2.0
_CONTENTS_CURSOR = re.compile(rf"{CONTENTS}:([0-9]{{1,20}}):(.+)")
_GLOB_CHARACTER = re.compile(rb"[*?\[\]\\]")
_LOG = logging.getLogger("comity")

Command = tuple[str | bytes | int, ...]
type Steps[T] = Generator[list[Command] | float, Sequence[Any], T]
"""A computation that yields commands to pipeline, and is sent their undecoded replies, or yields the most
seconds to pause.
"""


class Failure(NamedTuple):
    """Takes the place of the reply to a command that failed."""

    code: str | None
    """The error code, or None if no reply arrived."""
    error: Exception
    """The exception that the application gets if the failure is final."""


class _Listing(NamedTuple):
    """How to list the keys whose changes the feed has."""

    database: int
    prefix: bytes
    excluded_prefixes: tuple[bytes, ...]
    """Those of the named keyspaces, which SCAN covers although they have feeds of their own."""
    wrapper: Command
    """The words that make a command linearizable. They slow a pipeline, so they are omitted if possible."""


class FeedReader:
    """The position of one consumer. Raises `ValueError` for an invalid argument.

    `database` and `level` are the selected database and the consistency level of the connections that execute
    the commands. `comity.Client.changes` describes the other arguments.
    """

    def __init__(
        self,
        keyspace: str | int | None,
        cursor: str | bytes | None,
        *,
        start: str,
        prefix: str | bytes,
        count: int,
        block_s: float,
        database: int = 0,
        level: str = "",
    ) -> None:
        if start not in STARTS:
            raise ValueError(f"start must be one of {', '.join(STARTS)}, not {start!r}")
        if count < 1:
            raise ValueError(f"count must be 1 or more, not {count}")
        if not 0 < block_s < math.inf:
            raise ValueError(f"block_s must be a positive number of seconds, not {block_s}")
        self._keyspace = str(database if keyspace is None else keyspace)
        if not self._keyspace.isprintable():
            raise ValueError(f"keyspace must be a name or a database number, not {keyspace!r}")
        self._prefix = prefix.encode() if isinstance(prefix, str) else prefix
        self._count, self._block_ms = count, math.ceil(block_s * 1000)
        self._database, self._level = database, level
        self._wants_contents = cursor is None and start == CONTENTS
        if cursor is None:
            cursor = OLDEST if start == "oldest" else NOW
        self._cursor = cursor.decode("latin-1") if isinstance(cursor, bytes) else cursor
        self._listing: _Listing | None = None

    def next_page(self) -> Steps[Page]:
        """Read the next page. If the steps are abandoned or raise an exception, the position is unchanged."""
        if found := _CONTENTS_CURSOR.fullmatch(self._cursor):
            page = yield from self._list_contents(int(found[1]), found[2])
        elif self._cursor == NOW:
            page = yield from self._take_cursor()
        else:
            page = yield from self._read_feed(self._cursor, "BLOCK", self._block_ms)
            page = page._replace(is_idle=not page.changes and not page.cursor.endswith(UNFINISHED))
        self._cursor = page.cursor
        return page

    # -- the feed

    def _take_cursor(self) -> Steps[Page]:
        """Return the first page without waiting: a repeated wait at `$` would skip what came in between."""
        page = yield from self._read_feed(NOW)
        if not self._wants_contents:
            return page
        # The flush makes a consumer that starts again forget the keys that were deleted in the meantime.
        return Page([Change("flush", None)], f"{CONTENTS}:0:{page.cursor}")

    def _read_feed(self, cursor: str, *options: str | int) -> Steps[Page]:
        ((following, events),) = yield from self._execute([self._command(cursor, self._count, *options)])
        return Page(list(map(_parse_event, events)), following.decode())

    def _command(self, cursor: str, count: int, *options: str | int) -> Command:
        prefix = ("PREFIX", self._prefix) if self._prefix else ()
        return ("COMITY.CHANGES", self._keyspace, cursor, *prefix, "COUNT", count, *options)

    # -- the current contents

    def _list_contents(self, position: int, cursor: str) -> Steps[Page]:
        if self._listing is None:
            self._listing = yield from self._plan_listing(cursor)
        listing = self._listing
        pattern = _GLOB_CHARACTER.sub(rb"\\\g<0>", listing.prefix) + b"*"
        scan = ("SCAN", position, "MATCH", pattern, "COUNT", self._count)
        ((following, listed),) = yield from self._read_keys(listing, [scan])
        keys = [key for key in listed if not key.startswith(listing.excluded_prefixes)]
        commands: list[Command] = [(name, key) for key in keys for name in ("TYPE", "PEXPIRETIME")]
        replies = yield from self._read_keys(listing, commands)
        kinds = dict(zip(keys, replies[::2], strict=True))
        value_by_key = yield from self._read_strings(listing, [key for key in keys if kinds[key] == STRING])
        value_by_key |= yield from self._read_documents(listing, [key for key in keys if kinds[key] == JSON])
        changes = [
            Change("exists", key, kind.decode(), max(expires_ms, 0), value_by_key.get(key))
            for key, kind, expires_ms in zip(keys, replies[::2], replies[1::2], strict=True)
            if expires_ms != NO_SUCH_KEY and (key in value_by_key or kind not in (b"none", STRING, JSON))
        ]
        return Page(changes, f"{CONTENTS}:{int(following)}:{cursor}" if int(following) else cursor)

    def _read_strings(self, listing: _Listing, keys: list[bytes]) -> Steps[dict[bytes, bytes | None]]:
        """Return the values, or None for long ones. Leave out the keys that no longer hold a string."""
        replies = yield from self._read_keys(listing, [("GETRANGE", key, 0, MAX_VALUE_BYTES) for key in keys])
        values = dict(zip(keys, replies, strict=True))
        empty = [key for key in keys if values[key] == b""]  # GETRANGE says the same of a missing key.
        replies = yield from self._read_keys(listing, [("GET", key) for key in empty])
        values.update(zip(empty, replies, strict=True))
        return _as_in_events(values)

    def _read_documents(self, listing: _Listing, keys: list[bytes]) -> Steps[dict[bytes, bytes | None]]:
        """Like `_read_strings`. Names in bytes escape the parsers that redis-py's `json()` installs."""
        sizes = yield from self._read_keys(listing, [(b"JSON.DEBUG", "MEMORY", key) for key in keys])
        long = {key: None for key, size in zip(keys, sizes, strict=True) if (size or 0) > MAX_VALUE_BYTES}
        short = [key for key in keys if key not in long]
        texts = yield from self._read_keys(listing, [(b"JSON.GET", key) for key in short])
        return _as_in_events(dict(zip(short, texts, strict=True))) | long

    def _plan_listing(self, cursor: str) -> Steps[_Listing]:
        """Also try the cursor, so that a listing which cannot be completed does not continue."""
        _, scope = yield from self._execute([self._command(cursor, 1), self._command(SCOPE, 1)])
        database, level, prefix, excluded_prefixes = scope
        wrapper = () if (self._level or level.decode()) == LINEARIZABLE else ("COMITY.AT", LINEARIZABLE)
        return _Listing(database, prefix, tuple(excluded_prefixes), wrapper)

    def _read_keys(self, listing: _Listing, commands: Sequence[Command]) -> Steps[Sequence[Any]]:
        if not commands:
            return []
        wrapped = [listing.wrapper + command for command in commands]
        if listing.database == self._database:
            return (yield from self._execute(wrapped))
        replies = yield from self._execute(
            [("SELECT", listing.database), *wrapped, ("SELECT", self._database)]
        )
        return replies[1:-1]

    # -- retries

    def _execute(self, commands: list[Command]) -> Steps[Sequence[Any]]:
        """Repeat commands until all succeed. A key whose type has just changed reads as None."""
        backoff_s = INITIAL_BACKOFF_S
        while True:
            replies = yield commands
            failures = [each for each in replies if isinstance(each, Failure) and each.code != "WRONGTYPE"]
            if not failures:
                return [None if isinstance(each, Failure) else each for each in replies]
            code, error = failures[0]
            if code == "BADCURSOR":
                raise BadCursorError(_reason_of(error)) from None
            if code not in RETRIED_CODES:
                raise error
            if backoff_s == INITIAL_BACKOFF_S:
                _LOG.warning("cannot read the changes of %s, and will keep trying: %s", self._keyspace, error)
            yield backoff_s
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)


def _as_in_events(values: dict[bytes, bytes | None]) -> dict[bytes, bytes | None]:
    """Leave out the keys without a value, and replace long values with None."""
    return {
        key: value if len(value) <= MAX_VALUE_BYTES else None
        for key, value in values.items()
        if value is not None
    }


def _reason_of(error: Exception) -> str:
    """Return why a cursor was rejected, without the node's advice, which is for users of the command."""
    return str(error).rpartition("BADCURSOR ")[2].partition(phrases.CURSOR_ADVICE)[0]


def _parse_event(event: Any) -> Change:
    fields = event if isinstance(event, dict) else dict(zip(event[::2], event[1::2], strict=True))
    slots, bounds = fields[b"slots"], fields[b"range"]
    return Change(
        op=fields[b"op"].decode(),
        key=fields[b"key"],
        type=fields[b"type"].decode(),
        expires_ms=fields[b"expires"],
        value=fields[b"value"],
        time_ms=fields[b"time"],
        id=fields[b"id"].decode(),
        slots=slots and tuple(slots),
        range=bounds and tuple(bounds),
    )
