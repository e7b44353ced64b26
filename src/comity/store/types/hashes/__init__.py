"""Hashes, whose fields may each have a TTL."""

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.element_transfer import listpack_or
from comity.store.types.hashes import commands, field_expiry, field_updates, transfer
from comity.store.values.value import HASH

DATA_TYPE = DataType(
    kind=HASH,
    plural="hashes",
    commands=(*commands.COMMANDS, *field_expiry.COMMANDS, *field_updates.COMMANDS),
    groups=(CommandGroup("hash", "Hashes", "hash"),),
    event_class="h",
    encoding_name=listpack_or(b"hashtable"),
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=transfer.rebuild,
    edit_commands=transfer.edit_commands,
    source_reader=transfer.SOURCE_READER,
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=None,
    gossip_command=transfer.ELEMENTS.gossip_command,
    gossip_rejection=None,
)
