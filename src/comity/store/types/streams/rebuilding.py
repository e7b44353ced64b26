"""The client commands that create a stored stream on any server."""

from collections.abc import Iterator
from heapq import merge
from itertools import chain, groupby

from comity.store.rdb.listpack import may_be_ambiguous
from comity.store.rdb.payloads import MAX_DUMP_BYTES, joined, with_footer
from comity.store.types.data_type import Words
from comity.store.types.streams.dumping import pending_ids, to_rdb
from comity.store.types.streams.pel import PendingEntries
from comity.store.types.streams.state import LAST_ID, ZERO_ID, Group, format_id, metadata_of, unpack
from comity.store.values.value import Value

PLACEHOLDER = (b"deleted", b"")
"""The field and value of an entry that exists only while it is made pending."""


def rebuild(key: bytes, value: Value) -> Iterator[Words]:
    """See `DataType.rebuild`."""
    data = joined(to_rdb(value, 0, None), MAX_DUMP_BYTES)
    if len(data) > MAX_DUMP_BYTES or may_be_ambiguous(data):
        return plain_commands(key, value)
    return iter([(b"RESTORE", key, b"0", with_footer(data))])


def plain_commands(key: bytes, value: Value) -> Iterator[Words]:
    """Yield commands of bounded size, without RESTORE. Only the idle times of the consumers are lost.

    XCLAIM needs an entry, so one that is pending but deleted is added, claimed and deleted again.
    """
    tree, metadata = value.trees[0], metadata_of(value)
    yield b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"  # Nothing else creates an empty stream.
    yield b"XGROUP", b"DESTROY", key, b""
    entries = chain.from_iterable(zip(*span, strict=True) for span in tree.spans())
    for place, data in merge(entries, ((place, b"") for place in _deleted_pending_ids(value))):
        yield b"XADD", key, format_id(place), *(unpack(data) if data else PLACEHOLDER)
    for name, group in metadata.groups.items():
        yield from _group_commands(key, name, value, group)
    # Trimming does not raise the highest deleted ID, which XSETID could not set back to 0-0.
    first = tree.at(0)[0] if len(tree) else LAST_ID
    yield (b"XTRIM", key, b"MINID", format_id(first)) if len(tree) else (b"XTRIM", key, b"MAXLEN", b"0")
    yield from ((b"XDEL", key, format_id(place)) for place in _deleted_pending_ids(value) if place > first)
    counters = b"ENTRIESADDED", b"%d" % metadata.added, b"MAXDELETEDID", format_id(metadata.deleted)
    yield b"XSETID", key, format_id(metadata.last), *counters
    for name, group in metadata.groups.items():
        yield b"XGROUP", b"SETID", key, name, format_id(group.last), b"ENTRIESREAD", b"%d" % group.read


def _deleted_pending_ids(value: Value) -> Iterator[bytes]:
    """Yield the IDs that are pending in any group but have no entry, in order."""
    groups = metadata_of(value).groups.values()
    pending = merge(*(PendingEntries(value, group).scan(None, ZERO_ID, LAST_ID) for group in groups))
    return (place for place, _ in groupby(pending) if place not in value.trees[0])


def _group_commands(key: bytes, name: bytes, value: Value, group: Group) -> Iterator[Words]:
    yield b"XGROUP", b"CREATE", key, name, b"0"
    yield from ((b"XGROUP", b"CREATECONSUMER", key, name, consumer) for consumer in group.consumers)
    names = {consumer.number: consumer_name for consumer_name, consumer in group.consumers.items()}
    pel = PendingEntries(value, group)
    for some in pending_ids(pel):
        records = pel.records(some)
        for (owner, at_ms, times), places in groupby(some, records.__getitem__):
            options = b"TIME", b"%d" % at_ms, b"RETRYCOUNT", b"%d" % times, b"FORCE", b"JUSTID"
            yield b"XCLAIM", key, name, names[owner], b"0", *map(format_id, places), *options
