"""Turns the recorded edits of a stream and its consumer groups into client commands.

No command sets the times at which a consumer was last seen or active, so those are the copy's own.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from comity.store.types.data_type import CannotEditError, Edited, Words
from comity.store.types.streams.pel import DeliveryRecord, PendingEntries, in_steps
from comity.store.types.streams.state import ZERO_ID, Group, decode_metadata, format_id, metadata_of, unpack

IDS_PER_COMMAND = 500


def edit_commands(edited: Edited) -> Iterator[Words]:
    """See `DataType.edit_commands`."""
    key, entries = edited.key, edited.value.trees[0]
    old, new = decode_metadata(edited.old_metadata), metadata_of(edited.value)
    changed = edited.changed_keys(0)
    added = [place for place in changed if place > old.last]
    if new.last < old.last or new.added - old.added != len(added):
        raise CannotEditError  # XSETID has been used, so IDs may have been reused.
    removed = [place for place in changed if place not in entries]
    if len(removed) + sum(place in entries for place in added) != len(changed):
        raise CannotEditError

    # XCLAIM needs an entry. So removals come last, and an entry that came and went gets a placeholder.
    for place in added:
        fields = entries.get(place)
        yield b"XADD", key, format_id(place), *(unpack(fields) if fields else (b"", b""))
    for name, group in old.groups.items():
        if name not in new.groups or new.groups[name].number != group.number:
            yield b"XGROUP", b"DESTROY", key, name
    moved, pending, removed_now = [], edited.changed_keys(1), set(removed)
    for name, group in new.groups.items():
        before = old.groups.get(name)
        if before is None or before.number != group.number:
            before = Group(group.number, b"", 0, {})
            yield b"XGROUP", b"CREATE", key, name, b"0"
        if (before.last, before.read) != (group.last, group.read):
            moved.append((name, group))
        yield from _consumer_commands(key, name, before, group)
        yield from _pending_commands(edited, name, group, pending, removed_now)

    first = entries.at(0)[0] if len(entries) else None
    if removed and (first is None or removed[0] < first):
        yield (b"XTRIM", key, b"MINID", format_id(first)) if first else (b"XTRIM", key, b"MAXLEN", b"0")
    for ids in _id_batches([place for place in removed if first and place > first]):
        yield b"XDEL", key, *ids
    if new.last != ZERO_ID:
        counters = b"ENTRIESADDED", b"%d" % new.added, b"MAXDELETEDID", format_id(new.deleted)
        yield b"XSETID", key, format_id(new.last), *counters
    for name, group in moved:  # Its count of read entries cannot exceed that of added entries.
        yield b"XGROUP", b"SETID", key, name, format_id(group.last), b"ENTRIESREAD", b"%d" % group.read


def _consumer_commands(key: bytes, name: bytes, old: Group, new: Group) -> Iterator[Words]:
    """Yield the commands that remove and add consumers. A consumer that was recreated has a new number."""
    before, after = ({(each, held.number) for each, held in group.consumers.items()} for group in (old, new))
    yield from ((b"XGROUP", b"DELCONSUMER", key, name, each) for each, _ in sorted(before - after))
    yield from ((b"XGROUP", b"CREATECONSUMER", key, name, each) for each, _ in sorted(after - before))


def _pending_commands(
    edited: Edited, name: bytes, group: Group, changed: list[bytes], removed_now: set[bytes]
) -> Iterator[Words]:
    """Yield the commands that update a group's pending entries, given the changed keys of all groups."""
    pel, entries = PendingEntries(edited.value, group), edited.value.trees[0]
    places = [each[len(pel.prefix) :] for each in changed if each.startswith(pel.prefix)]
    records = pel.records(places) if places else {}
    for ids in _id_batches([place for place in places if place not in records]):
        yield b"XACK", edited.key, name, *ids
    by_record: defaultdict[DeliveryRecord, list[bytes]] = defaultdict(list)
    for place, record in records.items():
        if place not in entries and place not in removed_now:
            raise CannotEditError  # The copy lacks the entry, so XCLAIM would drop the ID.
        by_record[record].append(place)
    owners = {consumer.number: each for each, consumer in group.consumers.items()}
    for (owner, delivered_ms, deliveries), claimed in by_record.items():
        options = b"RETRYCOUNT", b"%d" % deliveries, b"FORCE", b"JUSTID", b"TIME", b"%d" % delivered_ms
        for ids in _id_batches(claimed):
            yield b"XCLAIM", edited.key, name, owners[owner], b"0", *ids, *options


def _id_batches(places: list[bytes]) -> Iterator[Iterable[bytes]]:
    return (map(format_id, batch) for batch in in_steps(places, IDS_PER_COMMAND))
