"""The settings, events and pages of a group's change feed, and the internal commands that carry them.

A position is a log index. A reader at position p has consumed the events of all entries up to p.

A position alone does not name a history, because servers that return to a disk snapshot use their indexes
again. So from format 16 on each position has a digest of all records up to it. `NO_DIGEST` precedes those.
"""

from enum import IntEnum
from typing import NamedTuple

import msgspec

from comity.formats.resp import bulk

CONFIGURE = b"COMITY.RECORD"
READ = b"COMITY.RECORDED"

OLDEST = -1
"""In place of a position: start before the oldest retained event."""
NEWEST = -2
"""In place of a position: start after the newest event."""
FIRST = -3
"""In place of a position: start where the epoch began. That is lost once any event has been trimmed."""

NO_DIGEST = 0

READY_KEY = b"\0comity-change-feed"
"""What a node puts among a state machine's blocked keys while a reader waits for events."""

FLUSH = b"flush"
"""The `Event.op` that deletes all keys of the group."""
NO_TYPE = b"none"
"""The `Event.type` of a key that does not exist."""

MAX_VALUE_BYTES = 64 << 10
"""An event omits a longer value."""
MAX_ENTRY_VALUE_BYTES = 16 << 20
"""The events of one log entry omit the values that exceed this total. Short commands such as APPEND could
otherwise produce a record of any size.
"""
LARGE_PAGE_BYTES = 2 << 20
BYTES_PER_ELEMENT = 16
"""Decoding a larger record or page is announced as work on its size divided by this many elements."""


class FeedState(IntEnum):
    """A group's part in a migration. An expired key must be reclaimed, and so recorded, by only one group."""

    RECORDING = 0
    SEALED = 1
    """Records changes, but reclaims no expired keys."""
    PAUSED = 2
    """Neither records nor reclaims, and stores the copies of keys even if they have expired."""


class FeedSettings(msgspec.Struct, array_like=True, frozen=True):
    """The configuration of a group's feed."""

    version: int = 0
    """Orders the settings. A group ignores those with a lower version than its own."""
    epoch: int = 0
    """Identifies an uninterrupted run of the feed, or is 0 if it is off. A new epoch discards all events."""
    retention_ms: int = 0
    max_bytes: int = 0
    state: FeedState = FeedState.RECORDING


class Event(NamedTuple):
    """What one command did to one key."""

    ordinal: int
    """The event's position in its log entry."""
    op: bytes
    """The name of the keyspace notification, or `FLUSH`."""
    key: bytes | None
    """None for a flush."""
    type: bytes
    """The key's type afterwards."""
    expires_ms: int
    """The key's expiry time afterwards, in Unix milliseconds, or 0 for never."""
    value: bytes | None
    """The string or the JSON text afterwards. None for other types, and where it is omitted."""


StoredEvent = tuple[bytes, bytes | None, bytes, int, bytes | None]
"""An `Event` without its ordinal."""
FLUSH_EVENT: StoredEvent = (FLUSH, None, NO_TYPE, 0, None)


class Entry(msgspec.Struct, array_like=True):
    """The matching events of one log entry, with its index and its replicated time."""

    index: int
    time_ms: int
    events: list[Event]
    digest_before: int = NO_DIGEST
    """The digest of the position `index - 1`."""


class Page(msgspec.Struct, array_like=True):
    """The reply to a read."""

    epoch: int
    is_lost: bool
    """Whether events after the requested position were trimmed, or the feed has not reached it."""
    position: int
    """Where the next read continues. It also passes entries without a matching event."""
    is_at_end: bool
    """Whether the group has no later events."""
    entries: list[Entry]
    start_digest: int = NO_DIGEST
    """The digest of the requested position. Beyond the newest event, it is that of the end."""
    digest: int = NO_DIGEST
    """The digest of `position`."""


_encode = msgspec.msgpack.Encoder().encode
_decode_page = msgspec.msgpack.Decoder(Page).decode
decode_settings = msgspec.msgpack.Decoder(FeedSettings).decode


def configure_command(settings: FeedSettings) -> list[bytes]:
    """Return the command that gives a group these settings from the end of its log entry on."""
    return [CONFIGURE, _encode(settings)]


def read_command(after: int, prefix: bytes, count: int) -> list[bytes]:
    """Return the command that reads about `count` events of the keys with `prefix`, from position `after`."""
    return [READ, b"%d" % after, prefix, b"%d" % count]


def decoding_work(data: bytes) -> int:
    """Return what to pass to `Rows.on_progress` before a record or a page is decoded."""
    return len(data) // BYTES_PER_ELEMENT if len(data) > LARGE_PAGE_BYTES else 0


def encode_page(page: Page) -> bytes:
    """Encode the reply to `read_command`. Without digests it is that of earlier formats, byte for byte."""
    if page.start_digest != NO_DIGEST or page.digest != NO_DIGEST:
        return bulk(_encode(page))
    entries = [(entry.index, entry.time_ms, entry.events) for entry in page.entries]
    return bulk(_encode((page.epoch, page.is_lost, page.position, page.is_at_end, entries)))


def decode_page(reply: bytes) -> Page:
    """Decode the reply to `read_command`."""
    return _decode_page(memoryview(reply)[reply.index(b"\n") + 1 : -2])
