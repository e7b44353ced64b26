"""What a bucket holds, found without the backup's readers: from the bytes that each segment was given."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from comity.backup.format import Pack, PackName


@dataclass(eq=False)
class Segment:
    """A segment that some process has finished."""

    name: PackName
    data: bytes
    session: str
    previous: Segment | None
    at_ns: int
    """When the capture of its recovery point truly began."""
    needs: frozenset[Segment] = frozenset()
    """All that a restore of its recovery point reads. Empty if it has none."""
    is_whole: bool = False
    bases: dict[int, int] = field(default_factory=dict)
    """The number of the segment at which the restore of each group begins."""


class Ledger:
    """Follows each segment from its process into the objects of the bucket, and out of them."""

    def __init__(self) -> None:
        self.segments: list[Segment] = []
        self.objects: dict[str, frozenset[Segment]] = {}
        """The segments that each object has intact."""
        self.held: frozenset[Segment] = frozenset()
        self._data: Mapping[str, bytes] = {}

    def add(self, name: PackName, pack: Pack, data: bytes, session: str, at_ns: int) -> Segment:
        """Record a finished segment. Its predecessor is its process's own, or the one that it names."""
        place = name.run, name.number - 1
        before = [each for each in self.segments if (each.name.run, each.name.number) == place]
        before = [each for each in before if each.session == session] or [
            each for each in before if str(each.name) == pack.previous
        ]
        segment = Segment(name, data, session, before[-1] if before else None, at_ns)
        if pack.moment is not None:
            shares, needs = pack.moment.groups.values(), [segment]
            segment.bases = {
                group: each.base.first for group, each in pack.moment.groups.items() if each.base
            }
            first = min(segment.bases.values())
            while needs[-1].name.number > first and (previous := needs[-1].previous):
                needs.append(previous)
            segment.needs = frozenset(needs)
            segment.is_whole = all(share.exact for share in shares)
        self.segments.append(segment)
        return segment

    def inside(self, name: str, data: bytes) -> frozenset[Segment]:
        """Return the segments that an object has intact."""
        if name.endswith(".bundle"):
            return frozenset(each for each in self.segments if each.data in data)
        return frozenset(each for each in self.segments if each.data == data and str(each.name) == name)

    def is_copy(self, name: str, data: bytes) -> bool:
        """Return whether the bucket already has all the segments of an object."""
        return bool(self.held) and self.inside(name, data) <= self.held

    def update(self, objects: Mapping[str, bytes]) -> None:
        """Take note of the bucket's new content, which must not change afterwards."""
        self.objects = {
            name: self.objects[name] if self._data.get(name) is data else self.inside(name, data)
            for name, data in objects.items()
        }
        self._data, self.held = objects, frozenset().union(*self.objects.values())


def points_in(held: frozenset[Segment]) -> list[Segment]:
    """Return the recovery points that these segments can restore, from the earliest to the latest."""
    return in_true_order(each for each in held if each.needs and each.needs <= held)


def in_true_order(segments: Iterable[Segment]) -> list[Segment]:
    return sorted(segments, key=lambda each: (each.at_ns, each.name))


def names_of(segments: Collection[Segment]) -> str:
    return ", ".join(sorted(str(each.name) for each in segments)[:3]) + (", ..." if len(segments) > 3 else "")
