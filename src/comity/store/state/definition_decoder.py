"""Decodes the definitions of search indexes, which every catalogue and every shard's log repeats in full."""

from collections.abc import Iterable

import msgspec

from comity.store.state.index_definition import Definition

MAX_CACHED_BYTES = 2 << 20

_decode = msgspec.msgpack.Decoder(Definition).decode


class _Cache:
    def __init__(self) -> None:
        self._known: dict[bytes, Definition] = {}
        self._size = 0

    def decode(self, data: bytes) -> Definition:
        if (found := self._known.get(data)) is None:
            if self._size > MAX_CACHED_BYTES:
                self._known, self._size = {}, 0
            found = self._known[data] = _decode(data)
            self._size += len(data)
        return found


_CACHE = _Cache()


def decode_definitions(encoded: Iterable[msgspec.Raw]) -> list[Definition]:
    """Return definitions, the recent ones as shared objects. Raises `msgspec.MsgspecError`."""
    return [_CACHE.decode(bytes(each)) for each in encoded]
