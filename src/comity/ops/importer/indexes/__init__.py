"""The interface with which imports, followers, restores and `diff` read, compare and copy search indexes."""

from comity.ops.importer.indexes.copier import IndexCopier, source_indexes
from comity.ops.importer.indexes.extras import IndexExtras
from comity.ops.importer.indexes.server import ServerIndexes
from comity.ops.importer.indexes.spec import UNLISTED, Indexes, IndexSpec, index_label, indexes_in, specs_of

__all__ = [
    "UNLISTED",
    "IndexCopier",
    "IndexExtras",
    "IndexSpec",
    "Indexes",
    "ServerIndexes",
    "index_label",
    "indexes_in",
    "source_indexes",
    "specs_of",
]
