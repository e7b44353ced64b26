"""Reads one page of keys, or one page of a value, with a bounded number of commands and a bounded result."""

import re
from collections import Counter
from collections.abc import Iterator
from os.path import commonprefix
from typing import Any

from comity.formats.escaping import escape, escape_pattern
from comity.server.admin.key_browser.session import CommandFailed, Session
from comity.store.types.data_type import Call
from comity.store.types.previews import PAGE_TEXT_BYTES, element_id, shown, text_page
from comity.store.types.registry import TYPE_BY_NAME

PAGE_KEYS = 50
"""A search stops once it has this many keys or prefixes. Its last SCAN may add more."""
MAX_DESCRIBED_KEYS = 200
"""Further keys of a page are listed by name only."""
MAX_SCANS, MAX_SCAN_COUNT = 16, 1000
"""The limits on the SCAN commands of one page, and on the COUNT of each."""
MAX_KEY_BYTES = 2048
"""A longer key is listed by its beginning and cannot be opened, because it may not fit into a URL."""
MAX_PREFIX_BYTES = MAX_KEY_BYTES // 2 - 1
"""The pattern for a longer prefix may exceed `MAX_KEY_BYTES`, because it escapes some bytes."""
PAGE_ELEMENTS = 100
PAGE_READ_BYTES = 1 << 20
"""A page has fewer elements if `PAGE_ELEMENTS` of average size would exceed this."""

MISSING = "none"
"""The reply of TYPE for a key that does not exist."""

_PREFIX_PATTERN = re.compile(rb"(?:[^*?[\\]|\\.)*\*", re.DOTALL)
"""A pattern whose only wildcard is a final `*`."""
_SEPARATOR = re.compile(rb"[-:_./]")
_WHOLE_PARTS = re.compile(rb"[^:]*:|.*" + _SEPARATOR.pattern, re.DOTALL)
"""The text up to the first colon, or else up to the last separator."""

Json = dict[str, Any]


async def search(
    session: Session, pattern: bytes, type_name: str, cursor: bytes, *, by_prefix: bool = False
) -> Json:
    """Return a page of the keys that match, and the next cursor, which is None after the last page.

    With `by_prefix` and a pattern such as `user:*`, keys that are equal up to the next separator are only
    counted, in `prefixes`. Their prefix includes the further parts that they share, up to a colon. A page may
    be empty although more follow. Raises `CommandFailed`.
    """
    options = (b"MATCH", pattern, *((b"TYPE", type_name.encode()) if type_name else ()))
    is_grouped = by_prefix and _PREFIX_PATTERN.fullmatch(pattern)
    start = len(re.sub(rb"(?s)\\(.)", rb"\1", pattern[:-1])) if is_grouped else MAX_PREFIX_BYTES
    counts: Counter[bytes] = Counter()
    key_by_row: dict[bytes, bytes] = {}
    shared_by_row: dict[bytes, bytes] = {}
    count, cursor = PAGE_KEYS, cursor or b"0"
    finished = False
    for _ in range(MAX_SCANS):
        following, found = await session.call(b"SCAN", cursor, *options, b"COUNT", b"%d" % count)
        rows = [_prefix(_SEPARATOR, key, start) or key for key in found]
        if len({*counts, *rows}) > MAX_DESCRIBED_KEYS and count > PAGE_KEYS:
            count = PAGE_KEYS  # The matches have become dense. Repeat this step with a smaller count.
            continue
        counts.update(rows)
        for row, key in zip(rows, found, strict=True):
            key_by_row[row] = key
            if not key.startswith(shared_by_row.setdefault(row, key[:MAX_PREFIX_BYTES])):
                shared_by_row[row] = commonprefix([shared_by_row[row], key]) or b""  # noqa: RUF071
        cursor, finished = following, following == b"0"
        if finished or len(counts) >= PAGE_KEYS:
            break
        count = min(2 * count, MAX_SCAN_COUNT)
    # A row without a separator is a key, even if SCAN has returned it twice.
    prefixes = {
        row: _prefix(_WHOLE_PARTS, shared_by_row[row], start)
        for row, total in counts.items()
        if total > 1 and _prefix(_SEPARATOR, row, start)
    }
    keys = sorted(key for row, key in key_by_row.items() if row not in prefixes)
    described = [key for key in keys if len(key) <= MAX_KEY_BYTES][:MAX_DESCRIBED_KEYS]
    types = await session.call_optional([(b"TYPE", key) for key in described])
    details = await _details(session, dict(zip(described, types, strict=True)))
    listed = [{"key": shown(key, MAX_KEY_BYTES), **details.get(key, _NO_DETAILS)} for key in keys]
    return {
        "keys": [row for row in listed if row["type"] != MISSING],
        "prefixes": [
            {"prefix": escape(prefix), "match": escape_pattern(prefix) + "*", "count": counts[row]}
            for row, prefix in sorted(prefixes.items())
        ],
        "cursor": None if finished else cursor.decode(),
    }


def _prefix(end: re.Pattern[bytes], key: bytes, start: int) -> bytes:
    """Return a key up to and including the first match of `end` from `start` on, or b"" without a match."""
    found = end.search(key, start, MAX_PREFIX_BYTES)
    return key[: found.end()] if found else b""


_NO_DETAILS: Json = {"type": None, "ttl_ms": None, "bytes": None, "length": None}


async def _details(session: Session, types: dict[bytes, bytes | None]) -> dict[bytes, Json]:
    """Return the type, TTL, size and length of keys, with None for whatever the user may not read."""
    details = {key: {**_NO_DETAILS, "type": name and name.decode()} for key, name in types.items()}
    existing = [key for key, found in details.items() if found["type"] != MISSING]
    # Commands of one kind are adjacent, because PTTL goes through the log and the others do not.
    wanted: list[tuple[bytes, str, tuple[bytes, ...]]] = [(key, "ttl_ms", (b"PTTL", key)) for key in existing]
    wanted += [(key, "bytes", (b"MEMORY", b"USAGE", key)) for key in existing]
    wanted += [
        (key, "length", data_type.preview.length_read(key))
        for key in existing
        if (data_type := TYPE_BY_NAME.get(details[key]["type"]))
    ]
    replies = await session.call_optional([command for _, _, command in wanted])
    for (key, field, _), reply in zip(wanted, replies, strict=True):
        details[key][field] = reply
    return details


async def read(session: Session, key: bytes, cursor: bytes, call: Call | None = None) -> Json:
    """Return a key's details, a page of its value as `rows`, and the next cursor or None.

    `call` replaces the session's for the value. Raises `CommandFailed`, or `ValueError` if the cursor does
    not suit the key's type.
    """
    call = call or session.call
    details = (await _details(session, {key: await session.call(b"TYPE", key)}))[key]
    type_name, size, length = details["type"], details["bytes"], details["length"]
    rows: list[Json] = []
    following = None
    if type_name != MISSING:
        read_page = TYPE_BY_NAME[type_name].preview.read_page
        count = max(1, min(PAGE_ELEMENTS, PAGE_READ_BYTES * length // size)) if size and length else 10
        try:
            rows, following = await read_page(call, key, cursor, count)
        except CommandFailed as error:
            if count == 1 or not str(error).startswith("ERR"):
                raise
            # A few elements that are far above the average can exceed the node's limit on a reply.
            rows, following = await read_page(call, key, cursor, 1)
    return {"key": shown(key, len(key)), **details, "rows": rows, "cursor": following}


async def read_element(session: Session, key: bytes, cursor: bytes, element: str, offset: int) -> Json:
    """Like `read`, but return a part of one truncated element of that page, as if it were a string.

    The resulting cursor is the next offset. Raises `ValueError` if the page no longer has the element.
    """
    replies: list[Any] = []

    async def call(*command: bytes) -> Any:
        replies.append(reply := await session.call(*command))
        return reply

    page = await read(session, key, cursor, call)
    data = next((each for each in _strings(replies) if element_id(each) == element), None)
    if data is None:
        raise ValueError("the element has changed or moved; open the key again")
    rows, following = text_page(data[offset : offset + PAGE_TEXT_BYTES + 1], offset)
    return page | {"rows": rows, "cursor": following}


def _strings(reply: Any) -> Iterator[bytes]:
    if isinstance(reply, bytes):
        yield reply
    elif isinstance(reply, list):
        for each in reply:
            yield from _strings(each)
