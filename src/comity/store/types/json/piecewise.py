"""Decodes a large stored document in pieces. One call into C would keep all other threads waiting."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from comity.store.types.json.stored import decode

PIECE_BYTES = 256 << 10
MIN_CONTAINERS = 32_768
"""Arrays and objects take most of the time. A text with fewer is decoded at once."""
MAX_LEVELS = 8
"""Each level skims its text again, so deeper values are decoded at once."""

_elements = msgspec.json.Decoder(list[msgspec.Raw]).decode
_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def decode_in_pieces(text: bytes, report: Callable[[], None], levels: int = MAX_LEVELS) -> Any:
    """Return the result of `stored.decode`, and call `report` between the pieces."""
    if len(text) <= PIECE_BYTES or not levels or text[0] not in b"[{":
        return decode(text)
    if text.count(b"[") + text.count(b"{") < MIN_CONTAINERS:
        return decode(text)
    if text.startswith(b"["):
        return [value for piece in _pieces(_elements(text), report, levels) for value in piece]
    members = _members(text)
    values = (value for piece in _pieces(list(members.values()), report, levels) for value in piece)
    return dict(zip(members, values, strict=True))


def _pieces(texts: list[msgspec.Raw], report: Callable[[], None], levels: int) -> Iterator[list[Any]]:
    """Yield the values of the texts in order, several short ones at a time."""
    start = size = 0
    for at, text in enumerate(texts):
        size += len(text)
        if size > PIECE_BYTES:
            yield decode(b"[%b]" % b",".join(texts[start:at]))
            yield [decode_in_pieces(bytes(text), report, levels - 1)]
            start, size = at + 1, 0
            report()
    yield decode(b"[%b]" % b",".join(texts[start:]))
