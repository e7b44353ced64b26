"""Sorted sets: one B-tree from member to score, and a second in score order that provides ranks."""

from functools import partial

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.element_transfer import listpack_or
from comity.store.types.sorted_sets import blocking, changes, combined, geo, reads, transfer
from comity.store.values.value import SORTED_SET

DATA_TYPE = DataType(
    kind=SORTED_SET,
    plural="sorted sets",
    commands=(*changes.COMMANDS, *reads.COMMANDS, *combined.COMMANDS, *blocking.COMMANDS, *geo.COMMANDS),
    groups=(
        CommandGroup("sorted-set", "Sorted sets", "sortedset"),
        CommandGroup("geo", "Geospatial indexes", "geo"),
    ),
    event_class="z",
    encoding_name=listpack_or(b"skiplist"),
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=transfer.ELEMENTS.rebuild,
    edit_commands=partial(transfer.ELEMENTS.edit_commands, b"ZREM"),
    source_reader=transfer.ELEMENTS.scanner(b"ZSCAN"),
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=transfer.sortable,
    gossip_command=transfer.ELEMENTS.gossip_command,
    gossip_rejection=None,
)
