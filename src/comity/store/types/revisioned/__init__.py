"""Revisioned maps: ordered names with a history of revisions and with leases, as in etcd.

Start with `layout.py`, which says what is stored.

    commands       the handlers and their entries
    requests       parses the arguments; `transaction_parser` has those of transactions
    errors         the texts of errors
    transactions   puts, deletions and comparisons
    versions       changes the trees, and sweeps them
    ranges         reads names at any revision, in pages
    events         reads changes, in pages
    leases         leases and their clock
    space          a store's quota and automatic compaction
    numbering      short and long revisions
    renumbering    makes long revisions short, in steps
    loading        builds a copy, in steps
    transfer       moves a map in and out
"""

from comity.store.rdb.skipping import MODULE
from comity.store.types.data_type import CommandGroup, DataType, RdbType, SourceReader
from comity.store.types.revisioned import loading, transfer
from comity.store.types.revisioned.commands import COMMANDS
from comity.store.values.value import REVISIONED_MAP

DATA_TYPE = DataType(
    kind=REVISIONED_MAP,
    plural="revisioned maps",
    commands=(*COMMANDS, *loading.COMMANDS),
    groups=(CommandGroup("revmap", "Revisioned maps", "revmap"),),
    event_class="d",
    encoding_name=lambda _value, _limits: b"raw",
    to_rdb=transfer.to_rdb,
    check_dump=transfer.check_dump,
    check_copy=transfer.check_copy,
    rdb_codecs={RdbType(MODULE, module=transfer.MODULE_NAME): transfer.Codec()},
    rebuild=transfer.rebuild,
    edit_commands=transfer.edit_commands,
    source_reader=SourceReader(transfer.read_ahead, transfer.source_commands),
    copying=transfer.COPYING,
    preview=transfer.PREVIEW,
    event_value=None,
    sortable=None,
    gossip_command=None,
    gossip_rejection=("revisions need one order of all changes", "a hash"),
)
