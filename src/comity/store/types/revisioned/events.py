"""Reads the changes of a map from a revision on."""

from collections.abc import Iterator

from comity.store.errors import CommandError
from comity.store.types.revisioned import errors
from comity.store.types.revisioned.layout import (
    FACTS,
    FACTS_BYTES,
    NUMBER,
    POSITION,
    POSITION_BYTES,
    Span,
    escaped,
    revision_of,
)
from comity.store.types.revisioned.ranges import PAGE_ROWS, PAGE_VISITS, ROW_FIELDS, encode_row, row_of
from comity.store.types.revisioned.requests import Events
from comity.store.types.revisioned.versions import RevisionedMap, each_item
from comity.store.values.tree import Tree

_SKIPPED_COST_DIVISOR = 4
"""A change of another name costs a page this fraction of its size, because it is loaded too."""
_SKIP_AFTER = 16
_EVENT = b"*%d\r\n" + ROW_FIELDS + b"%b"


def last_complete(source: RevisionedMap, request: Events) -> int:
    """Return the last revision for which the log has all the events that a request asks for."""
    unswept = source.deletions_in(request.span)
    return revision_of(unswept[0].position) - 1 if unswept else source.header.revision


def check(source: RevisionedMap, request: Events) -> None:
    """Raise `CommandError` if the map cannot answer a request."""
    if request.cursor and not request.cursor.startswith(NUMBER.pack(request.revision)):
        raise CommandError(errors.INVALID_CURSOR)
    if request.revision < source.header.compacted:
        raise CommandError(errors.COMPACTED % source.header.compacted)


def read(source: RevisionedMap, request: Events, last: int) -> tuple[int, bytes, list[bytes]]:
    """Read a page of the revisions up to `last`. Return the last revision that it completes, the cursor if it
    ends within the next one, and the encoded events.
    """
    ctx, log, covers = source.ctx, source.log, request.span.covers
    low = log.rank(request.cursor or POSITION.pack(request.revision, 0))
    found: list[bytes] = []
    size = visits = current = 0
    cursor = b""
    for key, record in _changes(log, low, log.rank(POSITION.pack(last + 1, 0)), request.span):
        revision = revision_of(key)
        if size >= request.page_bytes or len(found) >= PAGE_ROWS or visits >= PAGE_VISITS:
            if revision != current or request.cursor is not None:
                last, cursor = revision - 1, key if revision == current else b""
                break
            if size > ctx.limits.answer_bytes:
                ctx.charge_bytes(size)
        current, name = revision, key[POSITION_BYTES:]
        visits += 1
        if not covers(name):
            size += len(record) // _SKIPPED_COST_DIVISOR
            continue
        previous = _previous(source, key) if request.wants_previous else b""
        facts, value = FACTS.unpack_from(record) if record else (0, 0, 0), record[FACTS_BYTES:]
        fields = len(name), name, len(value), value, facts[0], revision, facts[1], facts[2]
        found.append(_EVENT % (7 if previous else 6, *fields, previous))
        size += len(found[-1])
    ctx.charge_visits(visits)
    return last, cursor, found


def _changes(log: Tree, low: int, high: int, span: Span) -> Iterator[tuple[bytes, bytes]]:
    """Yield the changes at the ranks [low, high), but leave out most names outside a span of each large
    deletion. Its changes share a position, and so are in the order of their names.
    """
    while low < high:
        position, others = b"", 0
        for key, record in each_item(log, low, high):
            yield key, record
            if key[:POSITION_BYTES] != position:
                position, others = key[:POSITION_BYTES], 0
            elif not span.covers(key[POSITION_BYTES:]) and (others := others + 1) == _SKIP_AFTER:
                revision, step = POSITION.unpack(position)
                is_before = key < position + span.start
                low = log.rank(position + span.start if is_before else POSITION.pack(revision, step + 1))
                break
        else:
            return


def _previous(source: RevisionedMap, key: bytes) -> bytes:
    """Encode the version that the change with a key in the log has ended, if the map still keeps one. As in
    etcd, a version that its own revision has ended gives way to the one before that revision.
    """
    name, revision, past = key[POSITION_BYTES:], revision_of(key), source.past
    entry = past.get(escaped(name) + key[:POSITION_BYTES])
    if entry and revision_of(entry) == revision:
        entry = past.at(past.rank(escaped(name) + POSITION.pack(revision, 0)))[1]
    if entry is None or revision_of(entry) == revision or revision <= source.header.compacted:
        return b""
    return encode_row(row_of(name, entry, source.value_of(name, entry)))
