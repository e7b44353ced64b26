"""The parts of WAL segments that were read recently, so that one pass over them serves all groups.

A frame has the records of many groups, and can be verified and decrypted only as a whole. So segments are
read in *stretches* of whole frames, whose records are sorted by group. The cache knows nothing about its
readers, and none of them waits for another. One that falls too far behind reads its stretches again.

The cache does not judge records: they include entries that were later replaced.
"""

from collections import OrderedDict
from typing import NamedTuple

from comity.formats.errors import CorruptLog
from comity.formats.wal import FramePosition, read_frames
from comity.node.storage.wal import WriteAheadLog
from comity.units import MIB

MIN_CACHE_BYTES, MAX_CACHE_BYTES = MIB, 32 * MIB
STRETCHES_PER_CACHE = 16
"""A stretch ends with the frame that gives it this part of the cache's weight, or with its segment."""
READS_PER_STRETCH = 32
"""What is read beyond a stretch is wasted, and short records fill one with a fraction of its weight."""
FRAME_WEIGHT_BYTES, RECORD_WEIGHT_BYTES = 384, 160
"""The weight that the time to decode a frame, and the memory of a record's objects, add to their size."""
MAX_OUTLINED_GROUPS = 32_768
"""The limit on the sum of the `Outline.size`, each unit of which takes about 100 bytes."""

Records = dict[int, list[tuple[int, bytes]]]
"""For each group, the index and data of its records in the order of the WAL."""


def cache_bytes(log_bytes: int) -> int:
    """Return the size of the cache for `NodeLimits.log_bytes`, which follows the memory budget."""
    return min(MAX_CACHE_BYTES, max(MIN_CACHE_BYTES, log_bytes // 4))


class Outline(NamedTuple):
    """What is remembered of a stretch after its records, so that a group that has none there can skip it."""

    following: FramePosition
    weight_bytes: int
    highest_index_by_group: dict[int, int]

    @property
    def size(self) -> int:
        """The outline's memory, in groups."""
        return 4 + len(self.highest_index_by_group)


class SegmentCache:
    """Stretches by the sequence of their first frame. Only storage jobs use it, one at a time."""

    def __init__(self, wal: WriteAheadLog, max_bytes: int) -> None:
        self._wal = wal
        self.max_bytes = max_bytes
        """The limit on the weight of the cached records. Only a single stretch can exceed it."""
        self._outlines: OrderedDict[int, Outline] = OrderedDict()
        self._outlined_groups = 0
        self._stretches: OrderedDict[int, tuple[Outline, Records]] = OrderedDict()
        """The least recently used comes first."""
        self.weight_bytes = 0

    def outline(self, start: FramePosition) -> Outline | None:
        """Return the outline of the stretch at `start`, if it is known."""
        return self._outlines.get(start.sequence)

    def has(self, start: FramePosition) -> bool:
        """Return whether `stretch` would not have to read the disk."""
        return start.sequence in self._stretches

    def stretch(self, start: FramePosition) -> tuple[Outline, Records]:
        """Return the stretch at `start`. Raise `CorruptLog` if its first frame is missing or damaged."""
        if self.has(start):
            self._stretches.move_to_end(start.sequence)
            return self._stretches[start.sequence]
        self._make_room(0)
        outline, records = self._read(start)
        self._make_room(outline.weight_bytes)
        self._stretches[start.sequence] = outline, records
        self.weight_bytes += outline.weight_bytes
        self._remember(start.sequence, outline)
        return outline, records

    def _make_room(self, weight_bytes: int) -> None:
        while self._stretches and self.weight_bytes + weight_bytes > self.max_bytes:
            _, (outline, _) = self._stretches.popitem(last=False)
            self.weight_bytes -= outline.weight_bytes

    def _remember(self, sequence: int, outline: Outline) -> None:
        if earlier := self._outlines.pop(sequence, None):
            self._outlined_groups -= earlier.size
        self._outlines[sequence] = outline
        self._outlined_groups += outline.size
        while self._outlined_groups > MAX_OUTLINED_GROUPS:
            _, oldest = self._outlines.popitem(last=False)
            self._outlined_groups -= oldest.size

    def _read(self, start: FramePosition) -> tuple[Outline, Records]:
        kept, cipher = self._wal.kept, self._wal.cipher
        assert kept is not None
        records: Records = {}
        following, weight_bytes = start, 0
        stretch_bytes = self.max_bytes // STRETCHES_PER_CACHE
        decrypt = None if cipher is None else cipher.decrypt
        frames = read_frames(start, kept.store.read, decrypt, stretch_bytes // READS_PER_STRETCH)
        try:
            for position, size, found in frames:
                if weight_bytes and not position.offset:  # Scans that start here share its stretches.
                    following = position
                    break
                for group, index, data in found:
                    records.setdefault(group, []).append((index, data))
                following = FramePosition(position.segment, position.offset + size, position.sequence + 1)
                weight_bytes += size + FRAME_WEIGHT_BYTES + RECORD_WEIGHT_BYTES * len(found)
                if weight_bytes >= stretch_bytes:
                    break
        except CorruptLog:
            if not weight_bytes:  # Otherwise it concerns only the scans that go further.
                raise
        highest = {group: max([index for index, _ in each]) for group, each in records.items()}
        return Outline(following, weight_bytes, highest), records
