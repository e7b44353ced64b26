"""The definition of an index, which shards hold below this layer."""

from comity.store.state.index_definition import Definition, Field, FieldKind, VectorSpace

__all__ = ["Definition", "Field", "FieldKind", "VectorSpace"]
