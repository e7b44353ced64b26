"""JSON documents, with the commands and replies of RedisJSON.

`documents` parses and renders JSON text, `paths` selects values, and `stored` turns documents into values.
The commands in `reads`, `writes`, `scalars` and `arrays` reach them through `access`, which
uses `members` to avoid decoding.
"""

from comity.store.types.data_type import CommandGroup, DataType
from comity.store.types.json import arrays, reads, scalars, transfer, writes
from comity.store.values.value import JSON_DOCUMENT

DATA_TYPE = DataType(
    kind=JSON_DOCUMENT,
    plural="JSON documents",
    commands=(*writes.COMMANDS, *reads.COMMANDS, *scalars.COMMANDS, *arrays.COMMANDS),
    groups=(CommandGroup("json", "JSON", "json"),),
    event_class="d",
    encoding_name=lambda _value, _limits: b"raw",
    to_rdb=transfer.to_rdb,
    check_dump=None,
    check_copy=None,
    rdb_codecs=transfer.RDB_CODECS,
    rebuild=transfer.rebuild,
    edit_commands=None,
    source_reader=transfer.SOURCE_READER,
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=transfer.event_value,
    sortable=None,
    gossip_command=None,
    gossip_rejection=("concurrent changes to a document cannot be merged", "SET and GET, or a hash"),
)
