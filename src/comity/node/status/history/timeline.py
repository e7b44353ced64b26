"""The samples of one node, in bounded memory.

A sample is stored as JSON of at most `MAX_SAMPLE_BYTES`, so that a query only has to join bytes. There is one
slot for each 10 seconds of the last 2 hours, and one for each 2 minutes of the rest of the day.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from comity.formats.keyspace_names import keyspace_of_group
from comity.node.runtime.messages.history import Marker, Sample, Traffic

FINE_S, COARSE_S = 10, 120
"""The time that a recent sample covers, and the time that an older one covers."""
FINE_RETENTION_S, RETENTION_S = 2 * 3600, 24 * 3600
MAX_AHEAD_S = 240
"""How far a peer's clock may be ahead of this node's before its samples are dropped."""
MAX_SAMPLES = (RETENTION_S - FINE_RETENTION_S) // COARSE_S + (
    FINE_RETENTION_S + COARSE_S + MAX_AHEAD_S
) // FINE_S
MAX_SAMPLE_BYTES = 768
MAX_ENTRIES = 32
"""More markers, keyspaces or followers than this never fit in a sample."""
MAX_MARKER_KEYSPACES = 8

_decode = msgspec.json.Decoder(Sample).decode


def fine_since_s(now_s: int) -> int:
    """Return the time before which samples are coarse."""
    return (now_s - FINE_RETENTION_S) // COARSE_S * COARSE_S


class Timeline:
    """One node's samples by their time. Call `age` as time passes."""

    def __init__(self, now_s: int) -> None:
        self.samples: dict[int, bytes] = {}
        self._fine_since_s = fine_since_s(now_s)

    def add(self, sample: Sample) -> None:
        """Store a sample, unless its slot is taken or it fits no slot."""
        if sample.span_s == self._span_at(sample.at_s) and sample.at_s not in self.samples:
            self.samples[sample.at_s] = encode(sample)

    def _span_at(self, at_s: int) -> int | None:
        """Return the length of the slot that starts at this time, or None if none does."""
        offset_s = at_s - self._fine_since_s
        span_s = FINE_S if offset_s >= 0 else COARSE_S
        is_kept = FINE_RETENTION_S - RETENTION_S <= offset_s < FINE_RETENTION_S + COARSE_S + MAX_AHEAD_S
        return span_s if is_kept and at_s % span_s == 0 else None

    def age(self, now_s: int) -> None:
        """Merge the samples that have become old, and drop those outside the retention period."""
        before_s, self._fine_since_s = self._fine_since_s, fine_since_s(now_s)
        if before_s == self._fine_since_s:
            return
        aged: dict[int, list[Sample]] = defaultdict(list)
        for at_s in sorted(at_s for at_s in self.samples if before_s <= at_s < self._fine_since_s):
            aged[at_s - at_s % COARSE_S].append(decode(self.samples.pop(at_s)))
        self.samples = {at_s: data for at_s, data in self.samples.items() if self._span_at(at_s)}
        for at_s, samples in aged.items():
            self.add(merge(at_s, samples))

    def between(self, from_s: int, to_s: int) -> list[bytes]:
        """Return the samples from `from_s` to `to_s` inclusive, oldest first."""
        return [self.samples[at_s] for at_s in sorted(self.samples) if from_s <= at_s <= to_s]


def decode(data: bytes) -> Sample:
    """Decode a sample, or raise `msgspec.DecodeError`."""
    if len(data) > MAX_SAMPLE_BYTES:
        raise msgspec.ValidationError(f"a sample is larger than {MAX_SAMPLE_BYTES} bytes")
    try:
        return _decode(data)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"a string is not valid UTF-8: {error}") from None


def encode(sample: Sample) -> bytes:
    """Encode a sample. To make it fit, drop the markers' lists of keyspaces, then the least busy keyspaces,
    then the least lags, then the latest markers.
    """
    keyspaces = sorted(sample.keyspaces.items(), key=lambda item: -item[1].ops)[:MAX_ENTRIES]
    lag = sorted(sample.lag.items(), key=lambda item: -item[1])[:MAX_ENTRIES]
    markers = list(sample.markers[:MAX_ENTRIES])
    while True:
        fitted = replace(sample, keyspaces=dict(keyspaces), lag=dict(lag), markers=tuple(markers))
        data = msgspec.json.encode(fitted)
        if len(data) <= MAX_SAMPLE_BYTES:
            return bytes(memoryview(data))  # The encoder's result may hold on to a larger buffer.
        if any(marker.keyspaces for marker in markers):
            markers = [replace(marker, keyspaces=()) for marker in markers]
        else:
            (keyspaces or lag or markers).pop()


def merge(at_s: int, samples: Sequence[Sample]) -> Sample:
    """Return a coarse sample with the mean of each rate, the worst latency, lag and resource use, and the
    last value of each count.
    """
    cpu = [each.cpu_percent for each in samples if each.cpu_percent is not None]
    names = dict.fromkeys(name for each in samples for name in each.keyspaces)
    return replace(
        samples[-1],
        at_s=at_s,
        span_s=COARSE_S,
        traffic=_merge_traffic([each.traffic for each in samples]),
        fsync_p99_ms=_highest(each.fsync_p99_ms for each in samples),
        cpu_percent=round(sum(cpu) / len(cpu), 1) if cpu else None,
        memory_bytes=max(each.memory_bytes for each in samples),
        disk_free_bytes=min(each.disk_free_bytes for each in samples),
        clients=max(each.clients for each in samples),
        lag={node: max(other.lag.get(node, 0) for other in samples) for each in samples for node in each.lag},
        keyspaces={
            name: _merge_traffic([each.keyspaces.get(name, Traffic()) for each in samples]) for name in names
        },
        markers=merge_markers(marker for each in samples for marker in each.markers),
    )


def merge_markers(markers: Iterable[Marker]) -> tuple[Marker, ...]:
    """Combine the markers that have the same name and concern the same peer or alert."""
    merged: dict[tuple[str | None, ...], Marker] = {}
    for marker in markers:
        key = (marker.name, marker.fields.get("peer"), marker.fields.get("alert"))
        first = merged.get(key)
        merged[key] = _combine(first, marker) if first else marker
    return tuple(merged.values())


def _combine(first: Marker, second: Marker) -> Marker:
    parts = _keyspaces_of(first), _keyspaces_of(second)
    names = tuple(dict.fromkeys(parts[0] + parts[1]))
    is_complete = all(parts) and len(names) <= MAX_MARKER_KEYSPACES
    return replace(
        first, count=min(first.count + second.count, 1 << 52), keyspaces=names if is_complete else ()
    )


def _keyspaces_of(marker: Marker) -> tuple[str, ...]:
    if marker.count == 1 and "keyspace" in marker.fields:
        return (keyspace_of_group(marker.fields["keyspace"]),)
    return marker.keyspaces


def _merge_traffic(parts: Sequence[Traffic]) -> Traffic:
    return Traffic(
        round(sum(each.ops for each in parts) / len(parts), 2),
        round(sum(each.errors for each in parts) / len(parts), 2),
        _highest(each.p50_ms for each in parts),
        _highest(each.p99_ms for each in parts),
    )


def _highest(values: Iterable[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)
