"""Scalable Bloom filters, with the same bits as RedisBloom's.

`header` has the parameters and limits, and `scalable` adds and tests items.
"""

from comity.store.rdb.skipping import MODULE
from comity.store.types.bloom_filters import transfer
from comity.store.types.bloom_filters.commands import COMMANDS
from comity.store.types.data_type import CommandGroup, DataType, Preview, RdbType, SourceReader
from comity.store.values.value import BLOOM_FILTER

DATA_TYPE = DataType(
    kind=BLOOM_FILTER,
    plural="Bloom filters",
    commands=COMMANDS,
    groups=(CommandGroup("bf", "Bloom filters", "bloom"),),
    event_class="g",
    encoding_name=lambda _value, _limits: b"raw",
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=transfer.check_copy,
    rdb_codecs={RdbType(MODULE, module=BLOOM_FILTER.name.decode()): transfer.Codec()},
    rebuild=transfer.rebuild,
    edit_commands=None,
    source_reader=SourceReader(transfer.read_ahead, transfer.source_commands),
    copying=transfer.COPYING,
    preview=Preview(
        b"BF.CARD", ("item", "items"), {"Property": "text", "Value": "number"}, transfer.read_page
    ),
    event_value=None,
    sortable=None,
    gossip_command=None,
    gossip_rejection=("concurrent additions cannot be merged", "SADD and SISMEMBER"),
)
