"""Lists: one B-tree of elements by position."""

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.lists import blocking, commands, edits, transfer
from comity.store.values.value import LIST

DATA_TYPE = DataType(
    kind=LIST,
    plural="lists",
    commands=(*commands.COMMANDS, *blocking.COMMANDS),
    groups=(CommandGroup("list", "Lists", "list"),),
    event_class="l",
    encoding_name=transfer.encoding_name,
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=transfer.ELEMENTS.rebuild,
    edit_commands=edits.edit_commands,
    source_reader=transfer.SOURCE_READER,
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=lambda _, value: (value.trees[0].all_values(), True, False),
    gossip_command=None,
    gossip_rejection=("concurrent pushes to a list have no defined order", "ZADD with timestamps as scores"),
)
