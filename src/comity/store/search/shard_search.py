"""The internal reads with which a node searches a shard, or asks it for the size of an index."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

SEARCH = b"COMITY.SEARCH"
INFO = b"COMITY.INDEXINFO"


class Scope(msgspec.Struct, array_like=True):
    """The first argument of both reads."""

    number: int
    """The index, by `Definition.number`."""
    skipped_prefixes: tuple[bytes, ...]
    """The prefixes of the keys that the shard may still hold, but no longer owns."""
    version: int | None
    """The catalogue version that chose the shard. If the shard has given up keys since, it replies MOVED."""
    window: tuple[int, int] | None = None
    """The positions [start, stop) of the hits that get content, or None for all; see `results`."""


_encode = msgspec.msgpack.Encoder().encode


def search_command(
    number: int,
    args: Sequence[bytes],
    skipped_prefixes: Sequence[bytes] = (),
    window: range | None = None,
    version: int | None = None,
) -> list[bytes]:
    """Return the read that gives a shard's `Page` for the words of an FT.SEARCH; see `Scope`."""
    bounds = None if window is None else (window.start, window.stop)
    return [SEARCH, _encode(Scope(number, tuple(skipped_prefixes), version, bounds)), *args]


def info_command(
    number: int, skipped_prefixes: Sequence[bytes] = (), version: int | None = None
) -> list[bytes]:
    """Return the read that gives a shard's `Counts`; see `Scope`."""
    return [INFO, _encode(Scope(number, tuple(skipped_prefixes), version))]
