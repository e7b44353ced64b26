"""Snapshot transfer: sent from a point-in-time view, and staged beside the receiver's current state.

A snapshot is the meta record and every engine key of the current generation, in byte order, split into
chunks. A value larger than a chunk is split into chunks of its own. A cursor (a key, or an offset within a
key's value) marks the start of the next chunk, so transfers can resume.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from operator import ge
from struct import Struct

import msgspec

from comity.formats.errors import FormatError
from comity.formats.parts import Parts
from comity.formats.snapshots import Part, decode_chunk, encode_chunk, encode_part
from comity.store.engines import Engine, EngineView, layout
from comity.store.engines.steps import RecordOrGap, scan_in_steps, until_gap
from comity.store.errors import SnapshotError, StateError
from comity.store.limits import MAX_STORED_BYTES
from comity.store.persistence.meta import Meta, decode_meta, encode_meta

IDLE_TIMEOUT_MS = 300_000
"""A view is closed after this long without a read, because it keeps the engine from reclaiming space."""

MAX_VALUE_BYTES = MAX_STORED_BYTES + (1 << 20)
"""The maximum size of an engine value, including its header."""

GAPS_PER_CHUNK = 16
"""A chunk ends at this many gaps (see `engines.steps`), even if it is empty, since flushes wait for it."""

_META = b""
"""The key under which the first chunk carries the meta record."""
_FIRST = bytes((layout.FAMILY_CELLS,))
"""A lower bound of all engine keys within a generation, without its prefix."""
_END = b"\xff"
"""An upper bound of all engine keys within a generation, without its prefix."""

_VALUE_CURSOR_PREFIX = Struct(">BQ")
"""The prefix of a cursor that points into a value: a 0 byte, which starts no key, and the offset."""


class SnapshotChunkData(msgspec.Struct, frozen=True):
    """A snapshot chunk, with the fields that `replica.SnapshotChunk` carries."""

    index: int = msgspec.field(name="index")
    term: int = msgspec.field(name="term")
    members: bytes = msgspec.field(name="members")
    next_cursor: bytes = msgspec.field(name="next_cursor")
    data: bytes = msgspec.field(name="data")


@dataclass(slots=True)
class _OpenView:
    """An engine view from which a snapshot is being served."""

    view: EngineView
    meta: Meta
    split_value: tuple[bytes, bytes] = (b"", b"")
    """The (key, value) that is being sent in parts."""
    readers: int = 0
    """The number of transfers that have begun and not finished."""
    used_ms: int = 0
    """The replicated clock's time when the view was last read."""


class SnapshotSender:
    """Serves one group's snapshots to other replicas, keeping a limited number of views open.

    Only one thread may call it at a time, and no engine write may be in progress.
    """

    def __init__(self, engine: Engine, group: int, max_views: int) -> None:
        self._engine = engine
        self._group = group
        self._max_views = max_views
        self._open_views: dict[int, _OpenView] = {}

    def __len__(self) -> int:
        return len(self._open_views)

    def chunk(self, cursor: bytes, snapshot: int, max_bytes: int, now_ms: int) -> SnapshotChunkData | None:
        """Return the chunk at `cursor`, with about `max_bytes` of data, or None if the snapshot is
        unavailable.

        An empty cursor starts the newest snapshot, provided that it includes index `snapshot`. Later cursors
        belong to the snapshot at exactly that index.
        """
        opened = self._begin_transfer(snapshot) if not cursor else self._open_views.get(snapshot)
        if opened is None:
            return None
        opened.used_ms = now_ms
        meta = opened.meta
        if cursor[:1] == b"\0":
            return self._large_value_chunk(opened, cursor, max_bytes)
        prefix = layout.generation_prefix(self._group, meta.generation)
        pairs: list[tuple[bytes, bytes]] = []
        if not cursor:
            pairs.append((_META, encode_meta(self._meta_to_send(meta))))
        size = sum(len(value) for _, value in pairs)
        next_cursor = b""
        for key, value in self._scan(opened.view, prefix + (cursor or _FIRST), prefix + _END):
            place = key[layout.PREFIX_BYTES :]
            if value is None:
                next_cursor = place
                break
            size += len(place) + len(value)
            if size > max_bytes and pairs:
                next_cursor = place
                break
            if len(value) > max_bytes:
                opened.split_value = (place, value)
                return self._large_value_chunk(opened, _VALUE_CURSOR_PREFIX.pack(0, 0) + place, max_bytes)
            pairs.append((place, value))
        if not next_cursor:
            self._finish_transfer(meta.applied)
        return SnapshotChunkData(meta.applied, meta.term, meta.members, next_cursor, encode_chunk(pairs))

    def _scan(self, view: EngineView, start: bytes, end: bytes) -> Iterator[RecordOrGap]:
        """Yield the records for a chunk, which must end at a gap."""
        return until_gap(scan_in_steps(view, start, end), GAPS_PER_CHUNK)

    def _meta_to_send(self, meta: Meta) -> Meta:
        """Return the meta record in the form that the first chunk carries."""
        return meta

    def _large_value_chunk(
        self, opened: _OpenView, cursor: bytes, max_bytes: int
    ) -> SnapshotChunkData | None:
        """Return the chunk for a cursor that points into a large value."""
        meta = opened.meta
        place = cursor[_VALUE_CURSOR_PREFIX.size :]
        if opened.split_value[0] != place:
            value = opened.view.get(layout.generation_prefix(self._group, meta.generation) + place)
            opened.split_value = (place, value or b"")
        value = opened.split_value[1]
        offset = int.from_bytes(cursor[1 : _VALUE_CURSOR_PREFIX.size], "big")
        if offset >= len(value):
            return None  # No such cursor was ever given out.
        end = offset + max_bytes
        if end < len(value):
            next_cursor = _VALUE_CURSOR_PREFIX.pack(0, end) + place
        else:
            next_cursor = place + b"\0"  # The smallest key after this one.
            opened.split_value = (b"", b"")
        data = encode_part(Part(place, value[offset:end], offset, len(value)))
        return SnapshotChunkData(meta.applied, meta.term, meta.members, next_cursor, data)

    def _begin_transfer(self, snapshot: int) -> _OpenView | None:
        """Open or share a view of the state at log index `snapshot` or later. Return None if none exists."""
        view = self._engine.view()
        data = view.get(layout.meta_key(self._group))
        meta = None if data is None else decode_meta(data, self._group)
        if meta is None or meta.applied < snapshot:
            view.close()
            return None
        opened = self._open_views.get(meta.applied)
        if opened is not None:
            view.close()
        else:
            while len(self._open_views) >= self._max_views:
                self._close(min(self._open_views))
            opened = self._open_views[meta.applied] = _OpenView(view, meta)
        opened.readers += 1
        return opened

    def _finish_transfer(self, index: int) -> None:
        opened = self._open_views[index]
        opened.readers -= 1
        if opened.readers <= 0:
            self._close(index)

    def _close(self, index: int) -> None:
        self._open_views.pop(index).view.close()

    def close_idle(self, now_ms: int) -> None:
        """Close the views that have not been read for `IDLE_TIMEOUT_MS`."""
        for index in [
            index for index, opened in self._open_views.items() if now_ms - opened.used_ms > IDLE_TIMEOUT_MS
        ]:
            self._close(index)

    def close(self) -> None:
        """Close all views."""
        for index in [*self._open_views]:
            self._close(index)


class CheckpointSender(SnapshotSender):
    """Serves Byzantine checkpoints: snapshots at an exact index, identical on all replicas and reusable."""

    def _scan(self, view: EngineView, start: bytes, end: bytes) -> Iterator[RecordOrGap]:
        return view.scan(start, end)  # Chunks are signed, and gaps differ between replicas.

    def _meta_to_send(self, meta: Meta) -> Meta:
        return msgspec.structs.replace(meta, generation=0, weight=-1)  # These differ between replicas.

    def _begin_transfer(self, snapshot: int) -> _OpenView | None:
        if snapshot not in self._open_views:
            super()._begin_transfer(snapshot)
        return self._open_views.get(snapshot)

    def _finish_transfer(self, index: int) -> None:
        """Leave the view open for other readers after a transfer has finished."""

    def retain(self, indexes: Collection[int]) -> None:
        """Close all checkpoints except those at `indexes`."""
        for index in [index for index in self._open_views if index not in indexes]:
            self._close(index)


class SnapshotReceiver:
    """Stages an incoming snapshot as a second copy (generation) of the group's data, beside the current one.

    Received generations have odd numbers, and a group's initial one is even. `generation` is 0 while nothing
    is staged.
    """

    def __init__(self, engine: Engine, group: int) -> None:
        self._engine = engine
        self._group = group
        self._reset()

    def _reset(self) -> None:
        self._meta: Meta | None = None
        self._expected_cursor: bytes | None = None
        self._split_value_key = b""
        self._parts = Parts(MAX_VALUE_BYTES)
        self.generation = 0
        self.applied_at_last_chunk = 0
        """The log index that the replica had applied when it last staged a chunk."""

    def stage(
        self,
        index: int,
        term: int,
        members: bytes,
        cursor: bytes,
        next_cursor: bytes,
        data: bytes,
        current: int,
    ) -> None:
        """Write a chunk to the engine. An empty cursor discards what was staged before.

        `current` is the generation in use. Raise `SnapshotError` if the chunk is unreadable or out of order;
        the transfer must then restart.
        """
        try:
            self._stage(index, term, members, cursor, next_cursor, data, current)
        except (FormatError, SnapshotError, StateError) as error:
            self._reset()
            raise SnapshotError(str(error)) from error

    def _stage(
        self,
        index: int,
        term: int,
        members: bytes,
        cursor: bytes,
        next_cursor: bytes,
        data: bytes,
        current: int,
    ) -> None:
        pairs, part = decode_chunk(data)
        clear: list[tuple[bytes, bytes]] = []
        if not cursor:
            self._reset()
            self.generation = _next_odd_generation(current)
            clear.append(layout.generation_range(self._group, self.generation, self.generation))
            if not pairs or pairs[0][0] != _META:
                raise SnapshotError("a snapshot does not begin with its meta record")
            meta = decode_meta(pairs.pop(0)[1], self._group)
            meta.applied, meta.term, meta.members = index, term, members
            meta.generation = self.generation
            self._meta = meta
        elif cursor != self._expected_cursor or self._meta is None or self._meta.applied != index:
            raise SnapshotError(f"a chunk at {cursor!r} of snapshot {index} does not follow what was staged")
        if part is not None:
            pairs = self._add_value_part(part)
        elif self._parts.missing_bytes:
            raise SnapshotError("the rest of a value is missing")
        else:
            _check_order(pairs, cursor)
        prefix = layout.generation_prefix(self._group, self.generation)
        self._engine.write([(prefix + place, value) for place, value in pairs], clear)
        self._expected_cursor = next_cursor

    def _add_value_part(self, part: Part) -> list[tuple[bytes, bytes]]:
        """Add a part of a large value. Return [(key, value)] after the last part, and otherwise []."""
        if self._parts.missing_bytes and part.key != self._split_value_key:
            raise SnapshotError("the parts of a value arrived out of order")
        self._split_value_key = part.key
        value = self._parts.add(part.offset, part.size, part.data)
        return [] if value is None else [(part.key, value)]

    def staged_meta(self) -> Meta:
        """Return the meta record of the snapshot whose first chunk has been staged."""
        assert self._meta is not None
        return self._meta

    def completed_meta(self) -> Meta:
        """Return the meta record of the staged snapshot. Raise `SnapshotError` if it is incomplete."""
        if self._meta is None or self._expected_cursor != b"" or self._parts.missing_bytes:
            raise SnapshotError("the snapshot to install is not complete")
        return self._meta

    def discard_if_overtaken(self, applied: int) -> None:
        """Delete an unfinished snapshot if the replica has reached its index from the log instead.

        A replica with a divergent history may be past that index, but applies nothing during the transfer.
        """
        if self._meta is not None and applied >= max(self._meta.applied, self.applied_at_last_chunk + 1):
            self._engine.write((), [layout.generation_range(self._group, self.generation, self.generation)])
            self._reset()

    def end(self) -> None:
        """Reset the receiver after the staged snapshot was installed or discarded."""
        self._reset()


def _next_odd_generation(generation: int) -> int:
    following = generation + 1 + generation % 2
    return following if following <= layout.GENERATION_LAST else layout.GENERATION_FIRST


def _check_order(pairs: list[tuple[bytes, bytes]], cursor: bytes) -> None:
    places = [place for place, _ in pairs]
    if any(map(ge, places, places[1:])) or (places and places[0] < cursor):
        raise SnapshotError("the keys of a snapshot chunk are out of order")
