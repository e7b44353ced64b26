"""The digest of a stream: its entries, last ID, consumer groups and pending entries.

The details are the counters behind a group's lag, and the list of consumers, because Redis does not always
replicate one without pending entries. Idle times are left out, since no command reads or sets all exactly.
"""

from collections.abc import Iterable

from comity.store.rdb.payloads import FOOTER_BYTES, flavor_of_payload
from comity.store.rdb.reading import STREAM_REVISIONS, Reader
from comity.store.types.data_type import Digest, Words
from comity.store.types.digests import sum_of
from comity.store.types.streams.dumping import INT64_LIMIT, OWNER_OF_RELEASED
from comity.store.types.streams.state import UNKNOWN_READ_COUNT, format_id

_BLANK = [b"", b""]
"""The fields of an entry that may be only the placeholder of one that is pending but deleted."""


def digest(commands: Iterable[Words]) -> Digest:
    """See `Copying.digest`."""
    stream = _Stream()
    for command in commands:
        stream.apply(command)
    return stream.digest()


class _Stream:
    def __init__(self) -> None:
        self._sum = self._added = 0
        self._last_id = self._deleted_id = b"0-0"
        self._blank_ids: set[bytes] = set()
        self._groups: dict[bytes, tuple[bytes, int]] = {}
        """The last delivered ID and the number of read entries, by group."""
        self._consumers: set[tuple[bytes, bytes]] = set()

    def apply(self, command: Words) -> None:
        match command:
            case b"XADD", _, entry_id, *fields:
                self._added += 1
                if fields == _BLANK:
                    self._blank_ids.add(entry_id)
                else:
                    self._sum += sum_of([(entry_id, fields)])
            case b"XCLAIM", _, group, consumer, _, entry_id, b"RETRYCOUNT", deliveries, *_:
                self._add_pending(group, consumer, entry_id, int(deliveries))
            case b"XDEL", _, entry_id:
                self._blank_ids.remove(entry_id)
            case b"XTRIM", _, b"MAXLEN", b"0":
                self._blank_ids.clear()
            case b"XTRIM", _, b"MINID", first:
                self._blank_ids = {each for each in self._blank_ids if _parts(each) >= _parts(first)}
            case b"XSETID", _, last_id, *counters:
                self._last_id = last_id
                if counters:
                    self._added, self._deleted_id = int(counters[1]), counters[3]
            case b"XGROUP", b"CREATE", _, group, last_id, *options:
                self._groups[group] = last_id, int(options[1]) if options[1:] else UNKNOWN_READ_COUNT
            case b"XGROUP", b"DESTROY", _, group:
                del self._groups[group]
            case b"XGROUP", b"CREATECONSUMER", _, group, consumer:
                self._consumers.add((group, consumer))
            case b"RESTORE", _, _, payload, *_:
                self._restore_groups(payload)
            case _:
                raise AssertionError(f"no stream is read as {command[0]!r}")

    def digest(self) -> Digest:
        positions = [(name, last_id) for name, (last_id, _) in self._groups.items()]
        counts = [(name, min(read, self._added)) for name, (_, read) in self._groups.items()]
        return Digest(
            self._sum + sum_of([[self._last_id], *positions, *self._blank_ids]),
            details=sum_of([self._added, self._deleted_id, *counts, *self._consumers]),
        )

    def _add_pending(self, group: bytes, consumer: bytes, entry_id: bytes, deliveries: int) -> None:
        self._consumers.add((group, consumer))
        self._sum += sum_of([(group, consumer, entry_id, deliveries)])

    def _restore_groups(self, payload: bytes) -> None:
        reader = Reader(payload[1:-FOOTER_BYTES])
        revision = STREAM_REVISIONS[flavor_of_payload(payload)][payload[0]]
        counters = reader.take(9 if revision >= 2 else 4)
        assert not any(counters), "a codec restores only the groups"
        for _ in range(reader.number()):
            self._restore_group(reader, revision)

    def _restore_group(self, reader: Reader, revision: int) -> None:
        name, last_id = reader.string(), b"%d-%d" % (reader.number(), reader.number())
        read = reader.number() if revision >= 2 else INT64_LIMIT
        self._groups[name] = last_id, read if read < INT64_LIMIT else UNKNOWN_READ_COUNT
        deliveries = {reader.take(24)[:16]: reader.number() for _ in range(reader.number())}

        def read_pending(consumer: bytes) -> None:
            for _ in range(reader.number()):
                place = reader.take(16)
                self._add_pending(name, consumer, format_id(place), deliveries.get(place, -1))

        for _ in range(reader.number()):
            self._consumers.add((name, consumer := reader.string()))
            reader.take(16 if revision >= 3 else 8)  # Its idle times.
            read_pending(consumer)
        if revision >= 5:
            read_pending(OWNER_OF_RELEASED)


def _parts(entry_id: bytes) -> list[int]:
    return list(map(int, entry_id.split(b"-")))
