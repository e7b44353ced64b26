"""What a consumer of the change feed receives."""

from typing import NamedTuple

from comity.placement.slots import slot_of

CONTENTS = "contents"
"""The start that lists the current contents, and the first word of the cursors in that listing."""


class BadCursorError(Exception):
    """The feed cannot continue from this cursor without a gap. `reason` says why."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f'{self.reason}; start again without a cursor, and with start="contents"'


class Change(NamedTuple):
    """One change to a key, with the state that it left the key in, or a flush."""

    op: str
    """The name of the keyspace notification, such as `set`, `del` or `expired`. It is `flush` if many keys
    were deleted, and `exists` for a key of the current contents.
    """
    key: bytes | None
    """None for a flush."""
    type: str = "none"
    """The key's type after the change, or `none` if the key is gone."""
    expires_ms: int = 0
    """The Unix time at which the key expires, or 0 if it has no TTL."""
    value: bytes | None = None
    """A string or a JSON document of up to 64 KiB, unless its log entry wrote over 16 MiB. Else None."""
    time_ms: int = 0
    """The Unix time of the change, or 0 in the current contents."""
    id: str = ""
    """Unique in the feed, or empty in the current contents."""
    slots: tuple[int, int] | None = None
    """The first and last hash slot that a flush emptied, if it emptied one hash shard of several."""
    range: tuple[bytes, bytes | None] | None = None
    """The start and the exclusive end that a flush emptied, if it emptied one range shard of several."""

    def covers(self, key: bytes) -> bool:
        """Return whether this change concerns `key`. A flush deletes exactly the keys that it covers."""
        if self.key is not None:
            return key == self.key
        if self.slots is not None:
            return self.slots[0] <= slot_of(key) <= self.slots[1]
        if self.range is not None:
            start, end = self.range
            return start <= key and (end is None or key < end)
        return True


class Page(NamedTuple):
    """Consecutive changes, and the cursor from which to continue after them."""

    changes: list[Change]
    cursor: str
    """Store it after, or together with, the effects of `changes`. It also advances in an empty page."""
    is_idle: bool = False
    """Whether the consumer has caught up, and has waited for further changes in vain."""

    @property
    def is_listing(self) -> bool:
        """Whether more of the current contents follow, so that a copy of them is still incomplete."""
        return self.cursor.startswith(f"{CONTENTS}:")
