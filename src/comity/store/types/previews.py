"""Helpers for the `Preview` of a type. A cell in the style "data" is the result of `shown`."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

from comity.formats.escaping import escape
from comity.store.types.data_type import Call, Page

MAX_ELEMENT_BYTES = 1024
"""A longer field, member or value within a collection is truncated."""
PAGE_TEXT_BYTES = 16 << 10
"""The length of a page of a value that is shown as one text."""


def shown(data: bytes, limit: int = MAX_ELEMENT_BYTES) -> dict[str, Any]:
    """Return the text form of at most `limit` bytes, the number of bytes left out, and an ID if any are."""
    end = character_start(data, limit)
    cell = {"text": escape(data[:end]), "omitted_bytes": len(data) - end}
    return cell | {"element": element_id(data)} if end < len(data) else cell


def element_id(data: bytes) -> str:
    """Return the name by which a client asks for the whole of a truncated element. A position could shift."""
    return blake2b(data, digest_size=12).hexdigest()


def character_start(data: bytes, limit: int) -> int:
    """Return where to cut `data` to at most `limit` bytes without splitting a UTF-8 character."""
    if len(data) <= limit:
        return len(data)
    return next((at for at in range(limit, limit - 4, -1) if data[at] & 0xC0 != 0x80), limit)


def position(cursor: bytes) -> int:
    """Parse a cursor that is an index or an offset, or raise `ValueError`."""
    if cursor and not (cursor.isdigit() and int(cursor) < 1 << 62):
        raise ValueError("the cursor does not belong to this key")
    return int(cursor or b"0")


def text_page(data: bytes, start: int) -> Page:
    """Return the page of a text from the offset `start`. One more byte shows that another page follows."""
    end = character_start(data, PAGE_TEXT_BYTES)
    return [{"offset": start, "value": shown(data[:end], end)}], str(start + end) if len(data) > end else None


def pairs(flat: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    """Group a reply that alternates names and values."""
    return list(zip(flat[::2], flat[1::2], strict=True))


def indexed_page(rows: list[dict[str, Any]], start: int, count: int) -> Page:
    """Number `count` rows from `start`. One more row shows that another page follows."""
    page = [{"index": index, **row} for index, row in enumerate(rows[:count], start)]
    return page, str(start + count) if rows[count:] else None


async def scan_page(call: Call, name: bytes, key: bytes, cursor: bytes, count: int) -> tuple[Any, str | None]:
    """Return the elements of one HSCAN or SSCAN, and the next cursor or None."""
    following, found = await call(name, key, cursor or b"0", b"COUNT", b"%d" % count)
    return found, None if following == b"0" else following.decode()
