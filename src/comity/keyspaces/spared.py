"""The mark with which flushes spare a named keyspace, as functions on the catalogue.

The mark is a setting of the keyspace. Formats before 17 have none: FLUSHDB spares every named keyspace, and
so does FLUSHALL unless `flushall-keyspaces` is set. Raising the format turns that into marks, so a catalogue
of either format, whether it is live or in a backup, says which keyspaces a flush has to spare.

The strongest mark, `RESERVED`, is for an etcd store. It also keeps Redis's other commands away; see
`comity.security.reserved`. Whatever copies a keyspace with its mark thus keeps a store protected.

A standby may be raised while a follower that knows no marks still copies into it. So a follower has to name
the mark `NONE`: its CONFIG RESET clears no mark, and its KEYSPACE CREATE gives `ALL` by default.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from comity.formats.keyspace_names import key_prefix
from comity.keyspaces.catalogue import Catalogue, has_marks

SETTING = "comity-spared-from"
EARLIER_SETTING = "flushall-keyspaces"
NONE, FLUSHDB, ALL, RESERVED = MARKS = "none", "flushdb", "all", "reserved"
"""The flushes that spare a keyspace, from the weakest mark to the strongest."""
NEEDS_UPGRADE = "no keyspace can be reserved before `comity upgrade finalize`"


def spares(mark: str, is_flushall: bool) -> bool:
    """Return whether FLUSHALL, or else FLUSHDB, spares a keyspace with this mark."""
    return mark in (ALL, RESERVED) or (mark == FLUSHDB and not is_flushall)


def strongest(marks: Iterable[str]) -> str:
    """Return the mark that spares whatever any of these does."""
    return max(marks, key=MARKS.index, default=NONE)


def mark_of(catalogue: Catalogue, name: str) -> str:
    """Return a keyspace's mark. The catalogue does not know Byzantine keyspaces, which always have `ALL`."""
    if not key_prefix(name) or name in catalogue.dropped_with_keys:
        return NONE
    if not has_marks(catalogue):
        return _earlier_mark(catalogue)
    return catalogue.settings.get(f"{name}:{SETTING}", NONE)


def reserved_in(catalogue: Catalogue) -> tuple[str, ...]:
    """Return the names of the reserved keyspaces, in order."""
    names = [name.rpartition(":")[0] for name, value in catalogue.settings.items() if value == RESERVED]
    return tuple(sorted({name for name in names if mark_of(catalogue, name) == RESERVED}))


def marks_in(catalogue: Catalogue) -> dict[str, str] | str:
    """Return the part of a catalogue that decides the marks, for comparison."""
    if not has_marks(catalogue):
        return _earlier_mark(catalogue)
    return {name: value for name, value in catalogue.settings.items() if name.endswith(SETTING)}


def with_mark(catalogue: Catalogue, name: str, mark: str) -> Catalogue:
    """Return the catalogue with a keyspace's mark. A format without marks stores none."""
    setting = f"{name}:{SETTING}"
    settings = {other: value for other, value in catalogue.settings.items() if other != setting}
    if mark != NONE and key_prefix(name) and has_marks(catalogue):
        settings[setting] = mark
    return replace(catalogue, settings=settings)


def settings_with_marks(catalogue: Catalogue, static: Iterable[str] = ()) -> dict[str, str]:
    """Return the cluster-wide settings that spare the same keyspaces in a format with marks. `static` names
    the keyspaces that only the nodes' startup settings define.
    """
    if has_marks(catalogue):
        return catalogue.settings
    names = {*filter(catalogue.has_keyspace, catalogue.shard_maps()), *catalogue.desired, *static}
    settings = {name: value for name, value in catalogue.settings.items() if name != EARLIER_SETTING}
    return settings | {
        f"{name}:{SETTING}": _earlier_mark(catalogue) for name in sorted(names) if key_prefix(name)
    }


def _earlier_mark(catalogue: Catalogue) -> str:
    return FLUSHDB if catalogue.settings.get(EARLIER_SETTING) == "yes" else ALL
