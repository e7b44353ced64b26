"""Sets: one B-tree of members, in the order of their hashes."""

from functools import partial

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.sets import commands, transfer
from comity.store.values.value import SET

DATA_TYPE = DataType(
    kind=SET,
    plural="sets",
    commands=commands.COMMANDS,
    groups=(CommandGroup("set", "Sets", "set"),),
    event_class="s",
    encoding_name=transfer.encoding_name,
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=transfer.ELEMENTS.rebuild,
    edit_commands=partial(transfer.ELEMENTS.edit_commands, b"SREM"),
    source_reader=transfer.ELEMENTS.scanner(b"SSCAN"),
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=transfer.sortable,
    gossip_command=transfer.ELEMENTS.gossip_command,
    gossip_rejection=None,
)
