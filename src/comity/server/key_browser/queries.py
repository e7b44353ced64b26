"""Reads one page of keys, or one page of a value, with a bounded number of commands and a bounded result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from comity.formats.escaping import escape
from comity.server.key_browser.session import CommandFailed, Session

PAGE_KEYS = 50
"""A search stops once it has this many keys. Its last SCAN may add more."""
MAX_DESCRIBED_KEYS = 200
"""Further keys of a page are listed by name only."""
MAX_SCANS, MAX_SCAN_COUNT = 16, 1000
"""The limits on the SCAN commands of one page, and on the COUNT of each."""
MAX_KEY_BYTES = 2048
"""A longer key is listed by its beginning and cannot be opened, because it may not fit into a URL."""
PAGE_ELEMENTS = 100
PAGE_READ_BYTES = 1 << 20
"""A page has fewer elements if `PAGE_ELEMENTS` of average size would exceed this."""
PAGE_STRING_BYTES = 16 << 10
MAX_ELEMENT_BYTES = 1024
"""A longer field, member or value within a collection is truncated."""
MAX_ENTRY_FIELDS, MAX_ENTRY_TEXT_BYTES = 16, 256
"""The limits on the fields shown of one stream entry, and on each of their names and values."""

LENGTH_COMMANDS = {
    "string": b"STRLEN",
    "hash": b"HLEN",
    "list": b"LLEN",
    "set": b"SCARD",
    "zset": b"ZCARD",
    "stream": b"XLEN",
}
"""The command that returns the length of each data type."""
MISSING = "none"
"""The reply of TYPE for a key that does not exist."""

Json = dict[str, Any]


async def search(session: Session, pattern: bytes, type_name: str, cursor: bytes) -> Json:
    """Return a page of the keys that match, and the next cursor, which is None after the last page.

    A page may be empty although more follow. Raises `CommandFailed`.
    """
    options = (b"MATCH", pattern, *((b"TYPE", type_name.encode()) if type_name else ()))
    keys: list[bytes] = []
    count, cursor = PAGE_KEYS, cursor or b"0"
    finished = False
    for _ in range(MAX_SCANS):
        following, found = await session.call(b"SCAN", cursor, *options, b"COUNT", b"%d" % count)
        if len(keys) + len(found) > MAX_DESCRIBED_KEYS and count > PAGE_KEYS:
            count = PAGE_KEYS  # The matches have become dense. Repeat this step with a smaller count.
            continue
        keys += found
        cursor, finished = following, following == b"0"
        if finished or len(keys) >= PAGE_KEYS:
            break
        count = min(2 * count, MAX_SCAN_COUNT)
    keys.sort()
    described = [key for key in keys if len(key) <= MAX_KEY_BYTES][:MAX_DESCRIBED_KEYS]
    types = await session.call_optional([(b"TYPE", key) for key in described])
    details = await _details(session, dict(zip(described, types, strict=True)))
    rows = [{"key": _text(key, MAX_KEY_BYTES), **details.get(key, _NO_DETAILS)} for key in keys]
    return {
        "keys": [row for row in rows if row["type"] != MISSING],
        "cursor": None if finished else cursor.decode(),
    }


_NO_DETAILS: Json = {"type": None, "ttl_ms": None, "bytes": None, "length": None}


async def _details(session: Session, types: dict[bytes, bytes | None]) -> dict[bytes, Json]:
    """Return the type, TTL, size and length of keys, with None for whatever the user may not read."""
    details = {key: {**_NO_DETAILS, "type": name and name.decode()} for key, name in types.items()}
    existing = [key for key, found in details.items() if found["type"] != MISSING]
    # Commands of one kind are adjacent, because PTTL goes through the log and the others do not.
    wanted: list[tuple[bytes, str, tuple[bytes, ...]]] = [(key, "ttl_ms", (b"PTTL", key)) for key in existing]
    wanted += [(key, "bytes", (b"MEMORY", b"USAGE", key)) for key in existing]
    wanted += [
        (key, "length", (command, key))
        for key in existing
        if (command := LENGTH_COMMANDS.get(details[key]["type"]))
    ]
    replies = await session.call_optional([command for _, _, command in wanted])
    for (key, field, _), reply in zip(wanted, replies, strict=True):
        details[key][field] = reply
    return details


async def read(session: Session, key: bytes, cursor: bytes) -> Json:
    """Return a key's details, a page of its value as `rows`, and the next cursor or None.

    Raises `CommandFailed`, or `ValueError` if the cursor does not suit the key's type.
    """
    details = (await _details(session, {key: await session.call(b"TYPE", key)}))[key]
    type_name, size, length = details["type"], details["bytes"], details["length"]
    rows: list[Json] = []
    following = None
    if type_name == "string":
        start = _position(cursor)
        # Read one extra byte, to learn whether the string is longer.
        data = await session.call(b"GETRANGE", key, b"%d" % start, b"%d" % (start + PAGE_STRING_BYTES))
        end = _character_start(data, PAGE_STRING_BYTES)
        rows = [{"offset": start, "value": _text(data[:end])}]
        following = str(start + end) if len(data) > end else None
    elif type_name != MISSING:
        count = max(1, min(PAGE_ELEMENTS, PAGE_READ_BYTES * length // size)) if size and length else 10
        try:
            rows, following = await _read_elements(session, type_name, key, cursor, count)
        except CommandFailed as error:
            if count == 1 or not str(error).startswith("ERR"):
                raise
            # A few elements that are far above the average can exceed the node's limit on a reply.
            rows, following = await _read_elements(session, type_name, key, cursor, 1)
    return {"key": _text(key), **details, "rows": rows, "cursor": following}


async def _read_elements(
    session: Session, type_name: str, key: bytes, cursor: bytes, count: int
) -> tuple[list[Json], str | None]:
    """Return about `count` elements of a collection, and the next cursor or None."""
    rows: list[Json]
    ranked: list[Json]
    if type_name in ("hash", "set"):
        command = b"HSCAN" if type_name == "hash" else b"SSCAN"
        following, found = await session.call(command, key, cursor or b"0", b"COUNT", b"%d" % count)
        if type_name == "hash":
            rows = [
                {"field": _element(name), "value": _element(value)} for name, value in sorted(_pairs(found))
            ]
        else:
            rows = [{"member": _element(member)} for member in sorted(found)]
        return rows, None if following == b"0" else following.decode()
    # The other types read one more element than they show, to learn whether another page follows.
    if type_name == "stream":
        found = await session.call(b"XRANGE", key, cursor or b"-", b"+", b"COUNT", b"%d" % (count + 1))
        return [_entry(*each) for each in found[:count]], found[count][0].decode() if found[count:] else None
    start = _position(cursor)
    bounds = b"%d" % start, b"%d" % (start + count)
    if type_name == "list":
        ranked = [{"value": _element(value)} for value in await session.call(b"LRANGE", key, *bounds)]
    else:
        found = await session.call(b"ZRANGE", key, *bounds, b"WITHSCORES")
        ranked = [{"member": _element(member), "score": score.decode()} for member, score in _pairs(found)]
    rows = [{"index": index, **row} for index, row in enumerate(ranked[:count], start)]
    return rows, str(start + count) if ranked[count:] else None


def _entry(entry_id: bytes, fields: list[bytes]) -> Json:
    shown = _pairs(fields[: 2 * MAX_ENTRY_FIELDS])
    return {
        "id": entry_id.decode(),
        "fields": [[_text(each, MAX_ENTRY_TEXT_BYTES) for each in pair] for pair in shown],
        "omitted_fields": len(fields) // 2 - len(shown),
    }


def _position(cursor: bytes) -> int:
    if cursor and not (cursor.isdigit() and int(cursor) < 1 << 62):
        raise ValueError("the cursor does not belong to this key")
    return int(cursor or b"0")


def _pairs(flat: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    return list(zip(flat[::2], flat[1::2], strict=True))


def _element(data: bytes) -> Json:
    return _text(data, MAX_ELEMENT_BYTES)


def _text(data: bytes, limit: int | None = None) -> Json:
    """Return the text form of at most `limit` bytes, and the number of bytes left out."""
    end = len(data) if limit is None else _character_start(data, limit)
    return {"text": escape(data[:end]), "omitted_bytes": len(data) - end}


def _character_start(data: bytes, limit: int) -> int:
    """Return where to cut `data` to at most `limit` bytes without splitting a UTF-8 character."""
    if len(data) <= limit:
        return len(data)
    return next((at for at in range(limit, limit - 4, -1) if data[at] & 0xC0 != 0x80), limit)
