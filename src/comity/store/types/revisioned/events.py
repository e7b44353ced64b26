"""Reads the changes of a map from a revision on.

The log has the changes of all names in order, so a reader of a few names passes over many others. The trees
`index` and `past` have the same positions by name, and answer such a reader if they take less work.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import zip_longest

from comity.formats.versions import WITH_GUARDED_STORES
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
    name_in_past,
    revision_of,
)
from comity.store.types.revisioned.ranges import (
    PAGE_ROWS,
    PAGE_VISITS,
    ROW_FIELDS,
    encode_row,
    past_ranks,
    row_of,
)
from comity.store.types.revisioned.requests import Events
from comity.store.types.revisioned.versions import RevisionedMap, each_item, ranks
from comity.store.values.tree import Tree

_SKIPPED_COST_DIVISOR = 4
"""A change of another name costs a page this fraction of its size, because it is loaded too."""
_SKIP_AFTER = 16
_NAMED_SPANS, _NAMED_VISITS = 100, 2 * PAGE_VISITS
"""The most spans and entries that a page visits in order to find its changes by name."""
_SEARCH_VISITS = 16
"""A search in a tree takes as long as a visit of this many neighbouring entries."""
_PAST_CHUNK = 64
"""After this many versions, a search by name skips the earlier ones of the name that it has reached."""
_EVENT = b"*%d\r\n" + ROW_FIELDS + b"%b"


def _spans(bounds: list[bytes]) -> Iterator[Span]:
    return (Span(start, stop) for start, stop in zip_longest(bounds[::2], bounds[1::2]))


def _oldest(source: RevisionedMap, request: Events) -> int:
    """Return the first revision that a request may read. Its events have no previous versions."""
    return source.oldest_event - 1 if request.takes_compacted else source.header.compacted


def last_complete(source: RevisionedMap, request: Events) -> int:
    """Return the last revision for which the log has all the events that a request asks for."""
    header = source.header
    if header.deletions and any(map(source.deletions_in, _spans(request.bounds))):
        return revision_of(header.deletions[0].position) - 1
    return header.revision


def check(source: RevisionedMap, request: Events) -> None:
    """Raise `CommandError` if the map cannot answer a request."""
    if request.cursor and not request.cursor.startswith(NUMBER.pack(request.revision)):
        raise CommandError(errors.INVALID_CURSOR)
    if request.revision < (oldest := _oldest(source, request)):
        raise CommandError(errors.COMPACTED % oldest)


def read(source: RevisionedMap, request: Events, last: int) -> tuple[int, bytes, list[bytes]]:
    """Read a page of the revisions up to `last`. Return the last revision that it completes, the cursor if it
    ends within the next one, and the encoded events.
    """
    ctx, bounds, oldest = source.ctx, request.bounds, _oldest(source, request)
    found: list[bytes] = []
    size = visits = current = 0
    cursor = b""
    for key, record in _changes(source, request, last):
        revision = revision_of(key)
        if size >= request.page_bytes or len(found) >= PAGE_ROWS or visits >= PAGE_VISITS:
            if revision != current or request.cursor is not None:
                last, cursor = revision - 1, key if revision == current else b""
                break
            if size > ctx.limits.answer_bytes:
                ctx.charge_bytes(size)
        current, name = revision, key[POSITION_BYTES:]
        visits += 1
        if not bisect_right(bounds, name) % 2:
            size += len(record) // _SKIPPED_COST_DIVISOR
            continue
        previous = _previous(source, key) if request.wants_previous and revision > oldest else b""
        facts, value = FACTS.unpack_from(record) if record else (0, 0, 0), record[FACTS_BYTES:]
        fields = len(name), name, len(value), value, facts[0], revision, facts[1], facts[2]
        found.append(_EVENT % (7 if previous else 6, *fields, previous))
        size += len(found[-1])
    ctx.charge_visits(visits)
    return last, cursor, found


def _changes(source: RevisionedMap, request: Events, last: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entries of the log that a request asks for, perhaps with others between them."""
    log, start = source.log, request.cursor or POSITION.pack(request.revision, 0)
    stop = POSITION.pack(last + 1, 0)
    low, high = log.rank(start), log.rank(stop)
    # Of the deletions before the oldest event, only the log may be left.
    if source.ctx.format >= WITH_GUARDED_STORES and request.revision >= source.oldest_event:
        keys = _keys_by_name(source, request.bounds, start[:POSITION_BYTES], high - low)
        if keys is not None:
            get = log.getter()
            return ((key, get(key)) for key in sorted(keys) if start <= key < stop)
    return _scan_log(log, low, high, request.bounds)


def _keys_by_name(
    source: RevisionedMap, bounds: list[bytes], start: bytes, log_visits: int
) -> set[bytes] | None:
    """Return the keys in the log of all changes within the bounds from a position on, and of some earlier
    ones. Return None if that takes too long for a page, or longer than `log_visits` entries of the log.
    """
    limit, visits = min(_NAMED_VISITS, log_visits), 2 * _SEARCH_VISITS * len(bounds)
    if len(bounds) > 2 * _NAMED_SPANS or visits > limit:
        return None
    spans = list(_spans(bounds))
    if visits + sum(map(source.size_of, spans)) > limit:
        return None
    keys: set[bytes] = set()
    for span in spans:
        for visited, found in _search_span(source, span, start):
            source.ctx.charge_visits(visited)
            visits += visited
            keys.update(found)
            if visits > limit or _SEARCH_VISITS * len(keys) > log_visits:
                return None
    return keys


def _search_span(source: RevisionedMap, span: Span, start: bytes) -> Iterator[tuple[int, list[bytes]]]:
    """Yield, in steps, the number of visited entries and the keys for `_keys_by_name`. Every change has begun
    a version, or ended one.
    """
    index, past = source.index, source.past
    low, high = ranks(index, span)
    current = each_item(index, low, high)
    yield high - low, [entry[:POSITION_BYTES] + name for name, entry in current if entry >= start]
    at, end = past_ranks(source, span)
    while at < end:
        chunk = list(each_item(past, at, min(end, at + _PAST_CHUNK)))
        found: list[bytes] = []
        for key, entry in chunk:
            if (ended := key[-POSITION_BYTES:]) >= start:
                name = name_in_past(key)
                found += entry[:POSITION_BYTES] + name, ended + name
        yield len(chunk), found
        at = max(at + len(chunk), past.rank(chunk[-1][0][:-POSITION_BYTES] + start))


def _scan_log(log: Tree, low: int, high: int, bounds: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the changes at the ranks [low, high), but leave out most names outside the bounds of each large
    deletion. Its changes share a position, and so are in the order of their names.
    """
    while low < high:
        position, others = b"", 0
        for key, record in each_item(log, low, high):
            yield key, record
            if key[:POSITION_BYTES] != position:
                position, others = key[:POSITION_BYTES], 0
                continue
            passed = bisect_right(bounds, key[POSITION_BYTES:])
            if not passed % 2 and (others := others + 1) == _SKIP_AFTER:
                revision, step = POSITION.unpack(position)
                has_more = passed < len(bounds)
                low = log.rank(position + bounds[passed] if has_more else POSITION.pack(revision, step + 1))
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
    if entry is None or revision_of(entry) == revision:
        return b""
    return encode_row(row_of(name, entry, source.value_of(name, entry)))
