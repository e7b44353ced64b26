"""The interface with which imports, followers, restores and `diff` read, compare and copy search indexes."""

from comity.ops.importer.indexes.copier import (
    UNLISTED,
    IndexCopier,
    Indexes,
    index_label,
    meaning,
    source_indexes,
)
from comity.ops.importer.indexes.extras import IndexExtras
from comity.ops.importer.indexes.info import create_arguments

__all__ = [
    "UNLISTED",
    "IndexCopier",
    "IndexExtras",
    "Indexes",
    "create_arguments",
    "index_label",
    "meaning",
    "source_indexes",
]
