"""Rewrites the DUMP payload of a stream for servers that do not read the release that wrote it."""

from __future__ import annotations

from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.payloads import FOOTER_BYTES, with_footer
from comity.store.rdb.skipping import skip_string

WITHOUT_ACTIVE_TIMES, WITH_ACTIVE_TIMES = 19, 21
"""The RDB types of streams in Redis 7.0, and from Redis 7.2 on."""
COUNTERS = 8


def older_stream(dump: bytes, keep_active_times: bool) -> bytes:
    """Return a stream's payload under the oldest RDB version that can hold it."""
    if dump[0] > WITH_ACTIVE_TIMES:
        return dump
    if dump[0] < WITH_ACTIVE_TIMES or keep_active_times:
        return with_footer(dump[:-FOOTER_BYTES])
    reader, pieces = FileReader([dump[1:-FOOTER_BYTES]]), [bytes([WITHOUT_ACTIVE_TIMES])]
    reader.mark()
    for _ in range(2 * reader.number()):
        skip_string(reader)
    for _ in range(COUNTERS):
        reader.number()
    for _ in range(reader.number()):  # The groups; see `skip_stream_groups`.
        skip_string(reader)
        for _ in range(3):
            reader.number()
        for _ in range(reader.number()):
            reader.skip(24)
            reader.number()
        for _ in range(reader.number()):
            skip_string(reader)
            reader.skip(8)
            pieces.append(reader.take_marked())
            reader.skip(8)  # The consumer's active time.
            reader.mark()
            reader.skip(16 * reader.number())
    return with_footer(b"".join([*pieces, reader.take_marked()]))
