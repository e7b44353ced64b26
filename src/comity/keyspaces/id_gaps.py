"""Keeps the group IDs of two histories apart, by random gaps between them.

Servers that return to disk snapshots forget the IDs that they have allocated since. Whatever remembers such a
group, such as a server without a snapshot, would take a new group with its ID for the same one, and
replicate abandoned keys into it. No node can tell a restore from a restart, but each restore begins a new
term of the metadata group. So the first ID of each term follows a gap of random length.

The IDs in a gap count as those of dropped groups. Two histories that allocate n IDs in all share one with a
probability of about n in 250,000.
"""

from msgspec.structs import replace

from comity.keyspaces.catalogue import FIRST_GROUP_ID, Catalogue, IdGaps

UNKNOWN_TERM = 0
"""Stands for the term while no leader is known. A proposal then takes effect in a later one."""
NO_GAPS = IdGaps(term=1, skipped=0)
"""The first term cannot follow a restore."""
ID_COUNT = (1 << 32) - FIRST_GROUP_ID
GAP_DIVISOR = 1 << 13
"""A gap takes at most this fraction of the remaining IDs, so gaps shrink instead of exhausting them."""


def is_due(catalogue: Catalogue, term: int) -> bool:
    """Return whether a gap must precede the IDs that are allocated in this term of the metadata group."""
    return term == UNKNOWN_TERM or term != (catalogue.id_gaps or NO_GAPS).term


def with_gap(catalogue: Catalogue, term: int, random: int) -> Catalogue:
    """Return the catalogue with a gap before the next ID. The number `random` decides its length."""
    length = random % max((ID_COUNT - catalogue.numbers) // GAP_DIVISOR, 1)
    gaps = IdGaps(term, (catalogue.id_gaps or NO_GAPS).skipped + length)
    return replace(catalogue, numbers=catalogue.numbers + length, id_gaps=gaps)
