"""Decodes a large stored document in pieces. One call into C would keep all other threads waiting.

The text is cut at commas. Each piece becomes a document of its own: it is preceded by the arrays and objects
that are open at its start, and followed by the ends of those that are open at its end.
"""

from collections.abc import Callable
from typing import Any

from comity.store.types.json.rendering import compact
from comity.store.types.json.stored import decode
from comity.store.types.json.text_errors import CLOSING, structure_of, without_escaped_quotes

PIECE_BYTES = 256 << 10


def decode_in_pieces(text: bytes, report: Callable[[], None]) -> Any:
    """Return the result of `stored.decode`, and call `report` between the pieces."""
    if len(text) <= PIECE_BYTES:
        return decode(text)
    holder: list[Any] = []
    plain, opened, start = without_escaped_quotes(text), b"[", 0
    while start < len(text):
        end = _end_of_piece(plain, start)
        containers: list[Any] = [holder]
        for _ in opened[1:]:
            containers.append(containers[-1][_last_step(containers[-1])])
        prefix = b"".join(map(_reopening, containers[:-1])) + opened[-1:]
        opened = _unclosed(opened + structure_of(plain[start:end]))
        _merge(containers, decode(prefix + text[start:end] + opened[::-1].translate(CLOSING)))
        start = end + 1
        report()
    return holder[0]


def _end_of_piece(plain: bytes, start: int) -> int:
    """Return the position of the first comma outside strings after a full piece, or the end of the text."""
    end, quotes = plain.find(b",", start + PIECE_BYTES), 0
    while end >= 0 and (quotes := quotes + plain.count(b'"', start, end)) % 2:
        start, end = end, plain.find(b",", plain.index(b'"', end))
    return len(plain) if end < 0 else end


def _last_step(container: Any) -> Any:
    return next(reversed(container)) if isinstance(container, dict) else -1


def _reopening(container: Any) -> bytes:
    """Return the text that leads into a copy of a container's last child."""
    return b"{%b:" % compact(_last_step(container)) if isinstance(container, dict) else b"["


def _unclosed(structure: bytes) -> bytes:
    """Return the brackets and braces of a structure that nothing closes."""
    marks = structure.replace(b",", b"")
    while len(fewer := marks.replace(b"[]", b"").replace(b"{}", b"")) < len(marks):
        marks = fewer
    return marks


def _merge(containers: list[Any], piece: Any) -> None:
    """Add a piece's values to the containers that were open at its start, outermost first."""
    for container in containers:
        is_object, inner = isinstance(container, dict), None
        if container is not containers[-1]:
            inner = piece.pop(_last_step(container) if is_object else 0)
        (container.update if is_object else container.extend)(piece)
        piece = inner
