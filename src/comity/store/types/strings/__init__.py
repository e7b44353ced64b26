"""Strings, and the bitmaps and HyperLogLogs that are stored in them."""

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.strings import bitmaps, commands, conditional_strings, hyperloglogs, transfer

DATA_TYPE = DataType(
    kind=None,
    plural="strings",
    commands=(*commands.COMMANDS, *conditional_strings.COMMANDS, *bitmaps.COMMANDS, *hyperloglogs.COMMANDS),
    groups=(
        CommandGroup("string", "Strings", "string"),
        CommandGroup("bitmap", "Bitmaps", "bitmap"),
        CommandGroup("hyperloglog", "HyperLogLog", "hyperloglog"),
    ),
    event_class="$",
    encoding_name=transfer.encoding_name,
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=transfer.rebuild,
    edit_commands=transfer.edit_commands,
    source_reader=None,
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=None,
    gossip_command=None,
    gossip_rejection=None,
)
