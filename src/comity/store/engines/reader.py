"""The path of a group's cache misses to the storage engine.

Work that can be repeated runs as an *attempt*. If it misses the cache while the disk is slow, it ends with
`Uncached`. The node then fetches the records on other threads, keeps them in a `Hold`, and tries again. Any
other miss waits for the disk, so no result ever depends on what was fetched.

A fetched record stands in for the engine, below all layers of the cache. A later write therefore shadows it,
and it becomes stale only when the engine changes: see `RecordReader.forget`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import filterfalse, islice

from comity.store.engines import EngineReader, EngineView
from comity.store.engines.disk_speed import NS_PER_RECORD, SLOW_READ_NS, DiskSpeed
from comity.store.engines.key_slices import KeySlice
from comity.store.engines.steps import RecordOrGap, scan_in_steps, without_gaps
from comity.store.errors import Uncached
from comity.units import MILLISECOND_NS

MAX_SLICE_RECORDS = 64
"""The most records that the loop reads without looking at the clock."""
MAX_SLICE_BYTES = 64 << 10
"""The slices of a scan shrink while they are larger than this."""
MAX_HEALTHY_READ_NS = 100 * MILLISECOND_NS
"""A longer wait for one record is not reported as progress, so that peers still suspect a failing disk."""

_UNMEASURED = DiskSpeed()


def next_slice_records(count: int, size_bytes: int) -> int:
    """Return how many records a scan reads at once, after `count` of them had this size."""
    return min(2 * count, MAX_SLICE_RECORDS) if size_bytes < MAX_SLICE_BYTES else max(1, count // 2)


class RecordReader:
    """Reads one group's records, by their engine keys."""

    __slots__ = ("fetched", "hold_counts", "is_attempt", "missed", "on_wait", "reading", "speed")

    def __init__(self) -> None:
        self.speed = _UNMEASURED
        self.on_wait: Callable[[], object] = int
        """Called after a slow read that could not be left to a thread."""
        self.is_attempt = False
        self.missed: list[bytes] = []
        """What the current attempt has lacked. A script continues after a miss."""
        self.fetched: dict[bytes, bytes | None] = {}
        self.hold_counts: dict[bytes, int] = {}
        """The number of holds on each record, whether it has arrived or not."""
        self.reading: dict[bytes, list[Hold]] = {}
        """The holds whose reads in flight will return the current version of each record."""

    def measure(self, speed: DiskSpeed, on_wait: Callable[[], object]) -> None:
        """Report the duration of reads to `speed` from now on, and follow its decisions."""
        self.speed, self.on_wait = speed, on_wait

    def attempt(self, work: Callable[[], object]) -> list[bytes]:
        """Run `work`. Return the records for whose lack it was abandoned, or none if it has finished."""
        outer = self.is_attempt, self.missed
        missed: list[bytes] = []
        self.is_attempt, self.missed = True, missed
        try:
            work()
        except Uncached:
            pass
        finally:
            self.is_attempt, self.missed = outer
        return missed

    def take_missed(self) -> list[bytes]:
        """Return and clear the records that were missed since the caller has set `is_attempt`."""
        missed, self.missed = self.missed, []
        return missed

    def _miss(self, keys: list[bytes]) -> Uncached:
        self.missed += keys
        return Uncached(self.missed)

    def get(self, engine: EngineReader, key: bytes) -> bytes | None:
        """Return a record, or None if there is none."""
        if key in self.fetched:
            return self.fetched[key]
        speed = self.speed
        began_ns = speed.clock_ns()
        if self.is_attempt and speed.needs_threads(began_ns):
            raise self._miss([key])
        record = engine.get(key)
        took_ns = speed.clock_ns() - began_ns
        if speed.observe(took_ns, 1, len(record or b"")) and not self.is_attempt:
            self._report_wait(took_ns)
        return record

    def get_many(self, engine: EngineReader, keys: list[bytes]) -> list[bytes | None]:
        """Return several records. They are read in slices, which grow for as long as the disk is fast."""
        fetched, speed = self.fetched, self.speed
        wanted = list(filterfalse(fetched.__contains__, keys)) if fetched else keys
        found: list[bytes | None] = []
        count = 1 if speed.is_slow() else MAX_SLICE_RECORDS // 8
        while part := wanted[len(found) : len(found) + count]:
            began_ns = speed.clock_ns()
            if self.is_attempt and speed.needs_threads(began_ns):
                raise self._miss(wanted)
            records = engine.get_many(part)
            took_ns = speed.clock_ns() - began_ns
            found += records
            if (
                speed.observe(took_ns, len(part), sum(map(len, filter(None, records))))
                and not self.is_attempt
            ):
                self._report_wait(took_ns // len(part))
            count = min(2 * count, MAX_SLICE_RECORDS) if took_ns < SLOW_READ_NS * len(part) else 1
        if len(wanted) == len(keys):
            return found
        read = iter(found)
        return [fetched[key] if key in fetched else next(read) for key in keys]

    def scan(self, engine: EngineReader, start: bytes, end: bytes) -> Iterator[RecordOrGap]:
        """Yield a range in steps. A range cannot be fetched, but its waits make a read count as long."""
        speed, clock_ns = self.speed, self.speed.clock_ns
        began_ns, fast_records = clock_ns(), 0
        for record in scan_in_steps(engine, start, end):
            if record[1] is not None and (took_ns := clock_ns() - began_ns) > SLOW_READ_NS + len(record[1]):
                speed.observe(0, fast_records, 0)
                speed.observe(took_ns, 1, len(record[1]))
                self._report_wait(took_ns)
                fast_records = 0
            yield record
            began_ns, fast_records = clock_ns(), fast_records + 1

    def scan_slices(
        self, engine: EngineReader, start: bytes, end: bytes, on_gap: Callable[[], object]
    ) -> Iterator[list[tuple[bytes, bytes]]]:
        """Like `scan`, for a long range that is read once. It reads some records ahead."""
        return self.in_slices(without_gaps(scan_in_steps(engine, start, end, fills_cache=False), on_gap))

    def in_slices[Item: RecordOrGap](self, records: Iterator[Item]) -> Iterator[list[Item]]:
        """Read a scan ahead in slices, and account for its waits."""
        speed, count = self.speed, 1
        began_ns = speed.clock_ns()
        while found := list(islice(records, count)):
            took_ns, size = speed.clock_ns() - began_ns, sum([len(record) for _, record in found if record])
            speed.observe(took_ns, len(found), size)
            if took_ns > SLOW_READ_NS + size:
                self._report_wait(took_ns)
            count = next_slice_records(count, size)
            yield found
            began_ns = speed.clock_ns()

    def while_fast(self, engine: EngineReader | EngineView, slices: Iterator[KeySlice]) -> Iterator[KeySlice]:
        """Yield the `key_slices` of an engine until the disk is slow, and account for their waits."""
        speed = self.speed
        while not speed.is_slow():
            began_ns = speed.clock_ns()
            if (found := next(slices, None)) is None:
                return
            took_ns, (keys, records, size) = speed.clock_ns() - began_ns, found
            allowed_ns = SLOW_READ_NS + len(keys) * NS_PER_RECORD
            if took_ns > allowed_ns + size:  # Large records that were left out would explain it.
                size += sum([len(engine.get(key) or b"") for key in keys if key not in records])
            speed.observe(took_ns, len(keys), size)
            if took_ns > allowed_ns + size:
                self._report_wait(took_ns)
            yield keys, records, size

    def _report_wait(self, took_ns: int) -> None:
        if took_ns < MAX_HEALTHY_READ_NS:
            self.on_wait()

    def forget(self, keys: Iterable[bytes]) -> None:
        """Drop the records that have changed in the engine, including those that are still being read."""
        for key in keys:
            self.fetched.pop(key, None)
            self.reading.pop(key, None)


class Hold:
    """The records that were fetched for one piece of work. They stay until `release`, however small the cache
    is, so every attempt gets further than the one before.
    """

    __slots__ = ("_keys", "is_released", "reader")

    def __init__(self, reader: RecordReader) -> None:
        self.reader = reader
        self.is_released = False
        self._keys: set[bytes] = set()

    def expect(self, keys: Iterable[bytes]) -> list[bytes]:
        """Hold these records, and return those that must be read. No earlier read may be in flight."""
        reader, wanted = self.reader, []
        for key in dict.fromkeys(keys):
            if key not in self._keys:
                self._keys.add(key)
                reader.hold_counts[key] = reader.hold_counts.get(key, 0) + 1
            if key not in reader.fetched:
                reader.reading.setdefault(key, []).append(self)
                wanted.append(key)
        return wanted

    def fill(self, keys: Sequence[bytes], records: Sequence[bytes | None]) -> None:
        """Keep the records that have been read, unless they have changed since `expect`."""
        reader = self.reader
        for key, record in zip(keys, records, strict=True):
            if self in reader.reading.get(key, ()):
                del reader.reading[key]
                reader.fetched[key] = record

    def release(self) -> None:
        """Free the records that no other work holds."""
        counts, unused = self.reader.hold_counts, []
        for key in self._keys:
            counts[key] -= 1
            if not counts[key]:
                del counts[key]
                unused.append(key)
        self.reader.forget(unused)
        self._keys, self.is_released = set(), True
