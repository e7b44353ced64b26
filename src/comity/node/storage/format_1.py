"""Marks the log entries of format 1 as they are read from the WAL.

Format 1 had looser limits, so its entries must be applied with those. Such an entry does not name its format,
and looks like one of formats 2 to 7: only its WAL segment tells them apart. The mark travels with the entry,
so a follower that receives it late, or a restore that replays it, applies it as the other replicas did.
"""

from collections.abc import Sequence

import msgspec

from comity.replica import EntryKind, Record
from comity.replica.logged.recovery import Appended, encode_record
from comity.store.payloads.batches import marked_as_format_1

_decode_entry = msgspec.msgpack.Decoder(Appended).decode


def with_marks(records: Sequence[Record], format_1_count: int) -> Sequence[Record]:
    """Return a log's WAL records, of which the first `format_1_count` are from segments of format 1, with
    their entries marked. So is an entry that a later segment repeats, but not one that replaces it.
    """
    if not format_1_count:
        return records
    marked, known = list(records), set()
    for position, record in enumerate(records):
        try:
            entry = _decode_entry(record.data)
        except msgspec.DecodeError:
            continue  # It is one of the protocol's other records.
        if position < format_1_count:
            known.add((record.index, entry.term))
        if entry.kind == EntryKind.COMMAND and (record.index, entry.term) in known:
            entry = msgspec.structs.replace(entry, payload=marked_as_format_1(entry.payload))
            marked[position] = Record(record.index, encode_record(entry))
    return marked
