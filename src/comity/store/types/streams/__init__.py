"""Streams: one B-tree of entries by ID, and a second for the pending entries of consumer groups."""

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.streams import (
    dumping,
    edits,
    entries,
    groups,
    pending,
    rebuilding,
    references,
    source_reader,
    transfer,
    xinfo,
)
from comity.store.values.value import STREAM

DATA_TYPE = DataType(
    kind=STREAM,
    plural="streams",
    commands=(*entries.COMMANDS, *groups.COMMANDS, *pending.COMMANDS, *references.COMMANDS, *xinfo.COMMANDS),
    groups=(CommandGroup("stream", "Streams", "stream"),),
    event_class="t",
    encoding_name=lambda *_: b"stream",
    to_rdb=dumping.to_rdb,
    check_dump=dumping.check_pending_counts,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=rebuilding.rebuild,
    edit_commands=edits.edit_commands,
    source_reader=source_reader.SOURCE_READER,
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=None,
    gossip_command=None,
    gossip_rejection=(
        "stream IDs must increase, and no replica knows the latest ID",
        "ZADD with timestamps as scores",
    ),
)
