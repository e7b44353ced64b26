"""Payloads with which a node reclaims expired data in a leaderless keyspace. No client can send them."""

import msgspec

UNFINISHED = b"+UNFINISHED\r\n"
"""The reply to a `Reclaim` that has removed only a part of the expired data."""


class Reclaim(msgspec.Struct, frozen=True):
    """An operation that removes a key, or its hash fields, if they expired at or before `before_ms`.

    The protocol evaluates it against the current value, so it leaves a newer write alone.
    """

    before_ms: int


class Marker(msgspec.Struct, frozen=True):
    """A gossip write that changes nothing. Once it is causally stable, the writer has every write that any
    replica accepted before the marker was written."""
