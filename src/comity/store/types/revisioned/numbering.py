"""Chooses the revision to which a map jumps.

A jump has to pass every revision that another history of the map can have reached, so it goes to the time.
A *long* revision is the time in microseconds. It has 16 digits, and Lua's JSON keeps only 14. A *short* one
counts 20 microseconds from 2023. It lasts until 2086, and passes any history that has averaged less than
50,000 revisions a second since its own last jump.

Every long revision is above every short one. So a map takes short jumps only on evidence that no client has
seen a long revision of it, which its copies carry along:

    evidence                                                    given by
    it is the first map of a new cluster                        REV.OPEN NEW
    it is new, and the maps before it at its key were short     REV.OPEN SHORT
    it is still short in the cluster that has last opened it    REV.OPEN
    it is a copy of a short map, or of a running etcd           REV.LOAD END SHORT
    an operator has given up its long revisions                 REV.JUMP RENUMBER

A small revision is no evidence: the map may be an old copy of one that has jumped since.
"""

from comity.formats.etcd_stores import FIRST_LONG
from comity.store.types.revisioned.layout import Header, Numbering

_EPOCH_MS = 1_672_531_200_000
_SHORT_PER_MS = 50
_MAX_LEAD = 86_400_000 * _SHORT_PER_MS
"""A short map may be a day ahead of its clock. Beyond that, only a long jump passes its other histories."""


def short_time(now_ms: int) -> int:
    """Return the short revision of a time, or 0 if the clock is too far behind to have one."""
    return max(0, now_ms - _EPOCH_MS) * _SHORT_PER_MS


def is_abandoned(header: Header, revision: int) -> bool:
    """Return whether a revision is from before the map was renumbered."""
    return FIRST_LONG <= revision <= header.abandoned


def jump(header: Header, now_ms: int, seen: int) -> None:
    """Raise the revision to the time, and by at least 2 above both itself and one that a client has seen."""
    if header.numbering is Numbering.SHORT:
        lowest, present = max(header.revision, seen) + 2, short_time(now_ms)
        if present and lowest <= present + _MAX_LEAD < FIRST_LONG:
            header.revision = max(present, lowest)
            return
        header.numbering = Numbering.UNKNOWN
    header.revision = max(1000 * now_ms, max(header.revision, seen, header.abandoned) + 2)
    header.abandoned = 0


def may_have_shown_long(header: Header) -> bool:
    """Return whether clients may have seen long revisions of a map, or of one that it has replaced.

    They have not if it is only a copy that no client has opened or written, like a standby's. Such a copy
    can follow its source to short revisions.
    """
    if header.numbering is not Numbering.UNKNOWN or header.is_loading:
        return header.numbering is Numbering.LONG
    return bool(header.cluster or header.space) or header.revision != header.compacted
