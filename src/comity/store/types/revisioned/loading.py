"""REV.LOAD, which builds or updates a copy of a map in parts of bounded size.

A copy has the names and leases of its source, but no history. It ends with a jump, because it may lack
changes that clients have seen, here or at the source. Between BEGIN or EDIT and END, the other commands
refuse the map, so no client takes a part of it for the whole.

A copy keeps the quota of the map that it replaces, and both decide whether its revisions stay short.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from comity.formats.etcd_stores import is_long
from comity.formats.resp import OK
from comity.formats.resp import integer as number
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.command import METADATA_ACCESS
from comity.store.compat.arguments import integer, syntax_error
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count
from comity.store.types.revisioned import errors, leases, numbering, space
from comity.store.types.revisioned.commands import map_command
from comity.store.types.revisioned.layout import (
    ALL_NAMES,
    FACTS,
    NO_LEASE,
    NUMBER,
    NUMBER_BYTES,
    POSITION,
    POSITION_BYTES,
    Header,
    Numbering,
    decode_header,
)
from comity.store.types.revisioned.ranges import Row
from comity.store.types.revisioned.requests import MAX_REVISION
from comity.store.types.revisioned.versions import RevisionedMap
from comity.store.values.value import REVISIONED_MAP, Value, new_value

LOAD = b"REV.LOAD"
BEGIN, EDIT, NAMES, LEASES, DELETE, REVOKE, END = b"BEGIN EDIT NAMES LEASES DELETE REVOKE END".split()
SHORT = b"SHORT"
"""In END, it says that the source has short revisions. The source's `Header.abandoned` follows."""
UNLISTED_TTL_SECONDS = 1
"""The TTL of a lease that only its names mention. It has ended while a running source was being read."""
UNCOUNTED = -1


def _groups(words: Sequence[bytes], size: int) -> Iterator[Sequence[bytes]]:
    if not words or len(words) % size:
        raise syntax_error()
    return (words[at : at + size] for at in range(0, len(words), size))


def parse_rows(words: Sequence[bytes]) -> list[Row]:
    """Parse the arguments of NAMES."""
    rows = []
    for name, data, *numbers in _groups(words, 6):
        created, modified, version, lease = map(integer, numbers)
        if not name:
            raise CommandError(errors.NO_NAME)
        if not (0 < created <= modified <= MAX_REVISION and 0 < version <= MAX_REVISION):
            raise CommandError(errors.INVALID_REVISION)
        rows.append((name, data, created, modified, version, lease))
    return rows


def parse_leases(words: Sequence[bytes]) -> list[tuple[int, int]]:
    """Parse the arguments of LEASES into IDs and TTLs in seconds."""
    found = [(integer(lease), integer(ttl)) for lease, ttl in _groups(words, 2)]
    if not all(lease and 0 < ttl_seconds <= leases.MAX_TTL_SECONDS for lease, ttl_seconds in found):
        raise CommandError(errors.INVALID_LEASE)
    return found


def _remove(target: RevisionedMap, name: bytes) -> None:
    if entry := target.index.get(name):
        target.index.drop(name)
        target.log.drop(entry[:POSITION_BYTES] + name)
        if not entry.endswith(NO_LEASE):
            target.owned.drop(entry[-NUMBER_BYTES:] + name)


def _load_names(target: RevisionedMap, words: Sequence[bytes]) -> None:
    header = target.header
    for name, data, created, modified, version, lease in parse_rows(words):
        _remove(target, name)
        position, facts = POSITION.pack(modified, 0), FACTS.pack(created, version, lease)
        target.index.put(name, position + facts)
        target.log.append(position + name, facts + data)
        header.revision = max(header.revision, modified)
        if lease:
            target.owned.add((packed := NUMBER.pack(lease)) + name)
            if packed not in target.leases:
                leases.schedule(target, packed, UNLISTED_TTL_SECONDS, header.clock_ms)


def _load_leases(target: RevisionedMap, words: Sequence[bytes]) -> None:
    for lease, ttl_seconds in parse_leases(words):
        leases.schedule(target, NUMBER.pack(lease), ttl_seconds, target.header.clock_ms)


def _delete(target: RevisionedMap, words: Sequence[bytes]) -> None:
    for name in words:
        _remove(target, name)


def _revoke(target: RevisionedMap, words: Sequence[bytes]) -> None:
    ended = [NUMBER.pack(integer(word)) for word in words]
    if any(target.size_of(ALL_NAMES, lease) for lease in ended):
        raise CommandError(errors.LEASE_IN_USE)
    for lease in ended:
        if record := target.leases.get(lease):
            target.leases.drop(lease)
            target.due.drop(record[NUMBER_BYTES:] + lease)


def _end(target: RevisionedMap, words: Sequence[bytes]) -> None:
    is_short = len(words) == 4 and words[2].upper() == SHORT and target.ctx.format >= WITH_GUARDED_STORES
    if len(words) != 2 and not is_short:
        raise syntax_error()
    revision, count = map(integer, words[:2])
    header, abandoned = target.header, integer(words[3]) if is_short else 0
    if not (0 <= revision <= MAX_REVISION and 0 <= abandoned <= MAX_REVISION):
        raise CommandError(errors.INVALID_REVISION)
    if count not in (UNCOUNTED, len(target.index)):
        raise CommandError(errors.INCOMPLETE)
    header.abandoned = max(header.abandoned, abandoned)
    if is_short and header.numbering is not Numbering.LONG:
        header.numbering = Numbering.SHORT
        if is_long(header.revision):  # Unless it comes from a name, no client has seen it.
            header.revision = target.last_change
    _jump(target, revision)
    header.is_loading, header.swept = False, None


def _jump(target: RevisionedMap, revision: int) -> None:
    """Jump, and make the next REV.OPEN jump again: by then the source may have gone further."""
    target.jump(revision)
    target.header.cluster = b""
    space.make_room(target)


PARTS: dict[bytes, Callable[[RevisionedMap, Sequence[bytes]], None]] = {
    NAMES: _load_names,
    LEASES: _load_leases,
    DELETE: _delete,
    REVOKE: _revoke,
    END: _end,
}
"""The steps that follow BEGIN or EDIT. Each raises its errors before it changes anything."""


def _header_in(data: Any) -> Header:
    is_map = isinstance(data, Value) and data.kind is REVISIONED_MAP
    return decode_header(data.metadata) if is_map else Header()


def _numbering_after(ctx: CommandContext, replaced: Header) -> Numbering:
    """Return what is known of a copy that takes the place of a map, before its own source is."""
    is_long = ctx.format >= WITH_GUARDED_STORES and numbering.may_have_shown_long(replaced)
    return Numbering.LONG if is_long else Numbering.UNKNOWN


def begin(ctx: CommandContext, replaced: Any = None) -> RevisionedMap:
    """Return an empty map that is being loaded, to take the place of a value. It is not stored yet."""
    target, old = RevisionedMap(ctx, new_value(REVISIONED_MAP, ctx.rows)), _header_in(replaced)
    target.header = Header(
        old.revision,
        is_loading=True,
        numbering=_numbering_after(ctx, old),
        abandoned=old.abandoned,
        space=old.space,
    )
    target.store()
    return target


def load(ctx: CommandContext, args: list[bytes]) -> bytes:
    """REV.LOAD: execute one step of a copy."""
    key, step, words = args[1], args[2].upper(), args[3:]
    if step not in PARTS and (words or step not in (BEGIN, EDIT)):
        raise syntax_error()
    if step == BEGIN:
        cell = ctx.cell(key)
        ctx.put(key, begin(ctx, cell and cell[0]).value.fill())
        return OK
    target = RevisionedMap(ctx, ctx.for_update(key, REVISIONED_MAP))
    header = target.header
    if header.renumbering is not None:
        raise CommandError(errors.NOT_A_COPY)
    if step == EDIT:
        if not target.value.metadata or header.deletions or len(target.log) != len(target.index):
            raise CommandError(errors.NOT_A_COPY)
        header.numbering, header.is_loading = _numbering_after(ctx, header), True
    elif header.is_loading:
        ctx.charge_visits(check_count(ctx, len(words)))
        PARTS[step](target, words)
    else:
        raise CommandError(errors.NOT_LOADING)
    target.store()
    ctx.save(key, target.value)
    ctx.signal_ready(key)
    return OK


def on_arrival(ctx: CommandContext, key: bytes, replaced: Any) -> None:
    """See `Copying.on_arrival`."""
    target = RevisionedMap(ctx, ctx.for_update(key, REVISIONED_MAP))
    header, old = target.header, _header_in(replaced)
    if Numbering.LONG in (_numbering_after(ctx, header), _numbering_after(ctx, old)):
        header.numbering = Numbering.LONG
    header.abandoned, header.space = max(header.abandoned, old.abandoned), old.space
    is_unseen = header.numbering is Numbering.SHORT and is_long(old.revision)
    _jump(target, 0 if is_unseen else old.revision)
    target.store()
    ctx.save(key, target.value)


def cardinality(ctx: CommandContext, args: list[bytes]) -> bytes:
    """REV.CARD: count the names, including those of a large deletion that is still being swept."""
    value = ctx.value(args[1], REVISIONED_MAP)
    return number(0 if value is None else len(value.trees[0]))


# fmt: off
COMMANDS = (
    map_command(
        "REV.LOAD key {BEGIN|EDIT|NAMES|LEASES|DELETE|REVOKE|END} [load-argument...]", -3,
        "write denyoom dangerous needs_log unpredictable", load,
        summary="Execute a step of copying a revisioned map", access=("OW update",),
        complexity="O(log N) for each name",
    ),
    map_command(
        "REV.CARD key", 2, "readonly fast needs_log", cardinality,
        summary="Return the number of names in a revisioned map", access=METADATA_ACCESS,
    ),
)
# fmt: on
