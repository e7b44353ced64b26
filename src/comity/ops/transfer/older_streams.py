"""Rewrites the DUMP payload of a stream for a server that is older than the one that wrote it.

A server rejects a payload whose footer names a newer RDB version than its own, even if it knows the value's
type. Redis 7.0 also lacks the type that Redis 7.2 introduced, which adds an active time to each consumer.
"""

from collections.abc import Iterator

from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.payloads import FOOTER_BYTES, with_footer
from comity.store.rdb.skipping import skip_string

WITHOUT_ACTIVE_TIMES, WITH_ACTIVE_TIMES = 19, 21
"""The RDB types of streams in Redis 7.0, and from Redis 7.2 on."""
_ID_BYTES, _TIME_BYTES = 16, 8


def older_stream(dump: bytes, keep_active_times: bool) -> bytes:
    """Return a stream's payload with an RDB version that every server accepts that knows its type.

    Without `keep_active_times`, it also gets the type of Redis 7.0, and loses nothing but those times. A type
    after that of Redis 7.2 has data that older types cannot hold, so its payload is returned unchanged.
    """
    rdb_type, value = dump[0], dump[1:-FOOTER_BYTES]
    if rdb_type > WITH_ACTIVE_TIMES:
        return dump
    if rdb_type == WITH_ACTIVE_TIMES and not keep_active_times:
        rdb_type, value = WITHOUT_ACTIVE_TIMES, b"".join(_around_active_times(FileReader([value])))
    return with_footer(bytes([rdb_type]) + value)


def _around_active_times(reader: FileReader) -> Iterator[bytes]:
    """Yield the bytes before, between and after the active times. No count or size depends on those."""
    reader.mark()
    _skip_entries_and_counters(reader)
    for _group in range(reader.number()):
        _skip_group_up_to_consumers(reader)
        for _consumer in range(reader.number()):
            skip_string(reader)  # Its name.
            reader.skip(_TIME_BYTES)  # Its seen time.
            yield reader.take_marked()
            reader.skip(_TIME_BYTES)  # Its active time.
            reader.mark()
            reader.skip(_ID_BYTES * reader.number())  # Its pending entries.
    yield reader.take_marked()


def _skip_entries_and_counters(reader: FileReader) -> None:
    for _node in range(reader.number()):
        skip_string(reader)  # The ID to which the node's entries are relative.
        skip_string(reader)  # The entries, as a listpack.
    reader.number()  # The length.
    for _id in ("last", "first", "highest deleted"):
        _skip_id_as_numbers(reader)
    reader.number()  # The number of entries ever added.


def _skip_group_up_to_consumers(reader: FileReader) -> None:
    skip_string(reader)  # Its name.
    _skip_id_as_numbers(reader)  # The last delivered entry.
    reader.number()  # The number of entries read.
    for _pending_entry in range(reader.number()):
        reader.skip(_ID_BYTES + _TIME_BYTES)  # Its ID and its last delivery.
        reader.number()  # The number of deliveries.


def _skip_id_as_numbers(reader: FileReader) -> None:
    reader.number()  # Milliseconds.
    reader.number()  # The sequence number.
