"""Moves revisioned maps in and out, as the steps of REV.LOAD. In RDB, a module type holds the same steps."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any, Literal

from comity.formats.errors import FormatError
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_REVISIONED_MAPS
from comity.store.rdb import skipping
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import Reader
from comity.store.rdb.writing import length, string
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    Call,
    CannotEditError,
    Copying,
    Digest,
    Edited,
    Page,
    Preview,
    RdbValue,
    Source,
    Words,
)
from comity.store.types.digests import sum_of
from comity.store.types.elements import check_count, check_decoded
from comity.store.types.previews import MAX_ELEMENT_BYTES, shown
from comity.store.types.revisioned import loading
from comity.store.types.revisioned.layout import (
    FACTS_BYTES,
    LEASE,
    NUMBER,
    NUMBER_BYTES,
    POSITION_BYTES,
    Deletion,
    Header,
    Numbering,
    after_prefix,
    decode_header,
)
from comity.store.types.revisioned.loading import (
    BEGIN,
    DELETE,
    EDIT,
    END,
    LEASES,
    LOAD,
    NAMES,
    REVOKE,
    SHORT,
    UNCOUNTED,
)
from comity.store.types.revisioned.ranges import Row, row_of
from comity.store.types.revisioned.versions import Version, each_item, ranks
from comity.store.values.value import Value

MODULE_NAME = "comityMap"
MODULE_ID = 0x7289A2B7231AA401
"""`MODULE_NAME` in six bits per letter, and then the version of the encoding, 1, in ten."""
STEP_ITEMS, STEP_BYTES = 500, 512 << 10
"""The names or leases, and the bytes, at which a step is full."""
WINDOW_NAMES = 50_000
"""This many names at a time are copied in the order of the log, to visit its rows in sequence."""

RUNNING_SOURCE = (SHORT, b"0")
"""The evidence for a source that still serves its clients, so that they have seen no higher revision than it
has. A cluster accepts it from format 18 on.
"""

_INDEX, _LOG, _LEASES, _OWNED = 0, 1, 3, 4
_CURSOR_MARK = b"x"


def check_copy(ctx: CommandContext, key: bytes, metadata: Any) -> None:
    """Raise `LimitError` if the keyspace has no log."""
    if not ctx.has_log:
        raise LimitError(b"ERR '%b' is a revisioned map, which needs a keyspace with a log" % key)


# -- REV.LOAD


def _steps(key: bytes, step: bytes, groups: Iterable[Sequence[bytes | int]]) -> Iterator[Words]:
    """Yield commands of bounded size, each with whole groups of arguments."""
    words: list[bytes] = []
    count = size = 0
    for group in groups:
        added = [each if isinstance(each, bytes) else b"%d" % each for each in group]
        words += added
        count, size = count + 1, size + sum(map(len, added))
        if count == STEP_ITEMS or size >= STEP_BYTES:
            yield LOAD, key, step, *words
            words, count, size = [], 0, 0
    if words:
        yield LOAD, key, step, *words


def _evidence(header: Header) -> Words:
    """Return the last words of END for a copy of a map."""
    return (SHORT, b"%d" % header.abandoned) if header.numbering is Numbering.SHORT else ()


def load_commands(
    key: bytes,
    revision: int | None,
    rows: Iterable[Row],
    leases: Iterable[tuple[int, int]],
    evidence: Words = (),
) -> Iterator[Words]:
    """Yield the commands that replace a key with a map whose revision is above `revision`. With None, the map
    stays unfinished. `leases` has IDs and TTLs in seconds, and is read after `rows`. Without `evidence`, such
    as `RUNNING_SOURCE`, the map gets long revisions.
    """
    yield LOAD, key, BEGIN
    count = 0
    for command in _steps(key, NAMES, rows):
        count += len(command[3:]) // 6
        yield command
    yield from _steps(key, LEASES, leases)
    if revision is not None:
        yield LOAD, key, END, b"%d" % revision, b"%d" % count, *evidence


def _exists(header: Header, name: bytes, entry: bytes | None) -> bool:
    return entry is not None and not any(each.ends(name, entry) for each in header.deletions)


def _rows(value: Value, header: Header, versions: list[Version]) -> Iterator[Row]:
    for name, entry in sorted(versions, key=itemgetter(1)):
        if _exists(header, name, entry):
            yield row_of(name, entry, value.trees[_LOG].get(entry[:POSITION_BYTES] + name)[FACTS_BYTES:])


def _lease_of(packed: bytes, record: bytes) -> tuple[int, int]:
    return NUMBER.unpack(packed)[0], LEASE.unpack(record)[0]


def rebuild(key: bytes, value: Value) -> Iterator[Words]:
    """Yield the commands that create a copy of a stored map."""
    header, index = decode_header(value.metadata), value.trees[_INDEX]
    starts = range(0, len(index), WINDOW_NAMES)
    windows = (list(each_item(index, start, start + WINDOW_NAMES)) for start in starts)
    rows = chain.from_iterable(_rows(value, header, window) for window in windows)
    leases = chain.from_iterable(map(_lease_of, *leaf) for leaf in value.trees[_LEASES].spans())
    return load_commands(key, None if header.is_loading else header.revision, rows, leases, _evidence(header))


def _names_of(value: Value, deletion: Deletion) -> list[bytes]:
    """Return the names that a large deletion has yet to sweep, and perhaps some newer ones."""
    tree = value.trees[_OWNED if deletion.lease else _INDEX]
    found = tree.span_keys(*ranks(tree, deletion.span, deletion.lease))
    return [each[NUMBER_BYTES:] for each in found] if deletion.lease else found


def _copied_state(header: Header) -> object:
    return header.revision, header.is_loading, _evidence(header)


def edit_commands(edited: Edited) -> Iterator[Words]:
    """See `DataType.edit_commands`. A tick that ends no lease needs none, and neither does a compaction."""
    key, value = edited.key, edited.value
    header, old = decode_header(value.metadata), decode_header(edited.old_metadata)
    known = {each.position for each in old.deletions}
    names = set(edited.changed_keys(_INDEX))
    names.update(*(_names_of(value, each) for each in header.deletions if each.position not in known))
    if len(names) > len(value.trees[_INDEX]) + STEP_ITEMS:
        raise CannotEditError
    entries = {name: value.trees[_INDEX].get(name) for name in sorted(names)}
    records = {lease: value.trees[_LEASES].get(lease) for lease in edited.changed_keys(_LEASES)}
    if not (entries or records) and _copied_state(header) == _copied_state(old):
        return
    yield LOAD, key, EDIT
    yield from _steps(key, DELETE, ((name,) for name in entries if not _exists(header, name, entries[name])))
    yield from _steps(key, NAMES, _rows(value, header, [each for each in entries.items() if each[1]]))
    yield from _steps(key, LEASES, (_lease_of(*each) for each in records.items() if each[1]))
    yield from _steps(key, REVOKE, (NUMBER.unpack(lease) for lease in records if not records[lease]))
    if not header.is_loading:
        count = UNCOUNTED if header.deletions else len(value.trees[_INDEX])
        yield LOAD, key, END, b"%d" % header.revision, b"%d" % count, *_evidence(header)


def _facts(commands: Iterable[Words]) -> Iterator[object]:
    for _, _, step, *words in commands:
        if step == END:
            yield step
        elif step != BEGIN:
            size = 6 if step == NAMES else 2
            yield from (words[at : at + size] for at in range(0, len(words), size))


def _digest(commands: Iterable[Words]) -> Digest:
    """Leave out the map's own revision, which differs in every copy."""
    return Digest(sum_of(_facts(commands)))


# -- a running server


def _first_page(key: bytes) -> Words:
    return b"REV.RANGE", key, b"", b"PREFIX"


def read_ahead(key: bytes, replies: list[Any]) -> Words | None:
    """Return the read of a map's first names."""
    return None if replies else _first_page(key)


def _paged(source: Source, read: Words, reply: list[Any]) -> Iterator[Any]:
    """Yield the items of a reply and of the pages that follow. Each ends with a cursor and its items."""
    yield from reply[-1]
    while reply[-2]:
        reply = source.call((*read, b"CURSOR", reply[-2]))
        yield from reply[-1]


def _source_leases(source: Source, key: bytes) -> Iterator[tuple[int, int]]:
    read = b"REV.LEASES", key, b"WITHTTLS"
    yield from _paged(source, read, source.call(read))


def source_commands(source: Source, key: bytes) -> Iterator[Words]:
    """Yield the commands that copy a running server's map. Its names are those of one revision."""
    first = source.call(_first_page(key))
    if first[0]:
        rows = _paged(source, _first_page(key), first)
        yield from load_commands(key, first[0], rows, _source_leases(source, key))


# -- RDB


def check_dump(ctx: CommandContext, value: Value) -> None:
    """See `DataType.check_dump`."""
    check_count(ctx, len(value.trees[_LEASES]))


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """Encode each step after BEGIN as the number of its words and those words, and end with the number 0."""
    yield bytes((skipping.MODULE,))
    yield length(MODULE_ID)
    unsigned, text = length(skipping.UNSIGNED), length(skipping.STRING)
    for _, _, *words in rebuild(b"", value):
        if words[0] != BEGIN:
            yield unsigned + length(len(words)) + b"".join([text + string(word) for word in words])
    yield unsigned + length(0) + length(skipping.END)


def _read_steps(reader: Reader) -> Iterator[list[bytes]]:
    if reader.number() != MODULE_ID:
        raise FormatError("the revisioned map has an encoding that is newer than version 1")
    has_ended = False
    while count := reader.field(skipping.UNSIGNED).number():
        if count > 6 * STEP_ITEMS + 1 or has_ended:
            raise FormatError("a step of the revisioned map is too long, or follows its end")
        words = [reader.field(skipping.STRING).string() for _ in range(count)]
        if words[0] not in (NAMES, LEASES, END):
            raise FormatError("the revisioned map has an unknown step")
        has_ended = words[0] == END
        yield words
    reader.field(skipping.END)


class Codec:
    """Reads comity's own module type; see `RdbCodec`."""

    min_format = WITH_REVISIONED_MAPS
    route: Literal["either"] = "either"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value:
        """Return the map in a payload."""
        check_copy(ctx, b"the value", None)
        target, count, size = loading.begin(ctx), 0, 0
        try:
            for step, *words in _read_steps(reader):
                count, size = count + len(words) // (6 if step == NAMES else 2), size + sum(map(len, words))
                check_decoded(ctx, count, size)
                loading.PARTS[step](target, words)
            reader.expect_end()
            ctx.charge_visits(count)
        except (CommandError, FormatError) as error:
            ctx.discard(target.value)
            if isinstance(error, LimitError | FormatError):
                raise
            raise FormatError("the revisioned map has an invalid step") from None
        target.store()
        return target.value.fill()

    def commands(self, value: RdbValue) -> Iterator[Words]:
        """Yield the commands that create a map."""
        yield LOAD, value.key, BEGIN
        yield from ((LOAD, value.key, *words) for words in _read_steps(value.reader))


# -- the key browser


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    """The cursor has the next name, which is cut like the names that are shown."""
    if cursor[:1] not in (b"", _CURSOR_MARK):
        raise ValueError("the cursor does not belong to this key")
    start = bytes.fromhex(cursor[1:].decode()) or b"\0"
    _, _, has_more, rest, found = await call(b"REV.RANGE", key, start, b"TO", b"\0", b"LIMIT", b"%d" % count)
    rows = [
        {"name": shown(name), "value": shown(data), "revision": modified, "version": version}
        | {"lease": f"{lease % 2**64:x}" if lease else ""}
        for name, data, _, modified, version, lease in found
    ]
    last = found[-1][0] if found and (has_more or rest) else b""
    following = after_prefix(last[:MAX_ELEMENT_BYTES]) if len(last) > MAX_ELEMENT_BYTES else last + b"\0"
    return rows, _CURSOR_MARK.decode() + following.hex() if last and following else None


COPYING = Copying(
    _digest,
    optional=((LOAD, "revisioned maps, which only comity has"),),
    leaderless_objection=lambda _command, mode: f"a {mode} keyspace cannot hold a revisioned map",
    on_arrival=loading.on_arrival,
    has_exact_length=lambda value: not decode_header(value.metadata).deletions,
    is_only_in_comity=True,
)
PREVIEW = Preview(
    b"REV.CARD",
    ("name", "names"),
    {"Name": "data", "Value": "data", "Revision": "number", "Version": "number", "Lease": "text"},
    _read_page,
)
