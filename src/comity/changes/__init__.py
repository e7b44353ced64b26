"""Consumes a keyspace's change feed, for the two Python clients and for the embedded store.

`reader` decides which commands to send, and performs no I/O. `iterators` runs it in a thread or in asyncio.
`pages` has the types that applications receive.
"""

from comity.changes.iterators import AsyncChanges, Changes
from comity.changes.pages import BadCursorError, Change, Page

__all__ = ["AsyncChanges", "BadCursorError", "Change", "Changes", "Page"]
