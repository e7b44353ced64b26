"""What FT.CREATE defines. The catalogue, log entries and shards store these structures."""

from typing import Literal

import msgspec

FieldKind = Literal["TAG", "NUMERIC", "TEXT", "VECTOR", "GEO"]
Analysis = Literal["plain", "redis"]
ELEMENT_BYTES = {"FLOAT32": 4, "FLOAT64": 8, "FLOAT16": 2, "BFLOAT16": 2}
"""The size of each type of vector element."""
DELETES_DOCUMENTS = b"ONIDLE", b"DD"
"""The option of a TEMPORARY index that takes its documents with it. Since format 17."""


class VectorSpace(msgspec.Struct, frozen=True, array_like=True):
    """The vectors of a field. Search is exact, so `algorithm` and its `options` are only reported."""

    algorithm: Literal["FLAT", "HNSW"]
    element: Literal["FLOAT32", "FLOAT64", "FLOAT16", "BFLOAT16"]
    dimensions: int
    metric: Literal["L2", "IP", "COSINE"]
    options: tuple[bytes, ...] = ()
    """The other attributes of FT.CREATE: each name in upper case, followed by its value."""

    @property
    def size_bytes(self) -> int:
        """The length of one vector."""
        return self.dimensions * ELEMENT_BYTES[self.element]


class Field(msgspec.Struct, frozen=True, array_like=True):
    """One attribute of an index. Queries and trees identify it by its position in `Definition.fields`."""

    identifier: bytes
    """The field of a hash, or a JSON path."""
    name: bytes
    """The name in queries: the alias, or else the identifier."""
    kind: FieldKind
    separator: bytes = b""
    """What separates the tags within one string, if anything does."""
    is_case_sensitive: bool = False
    is_sortable: bool = False
    """Only reported, because results can be sorted by any field."""
    is_searchable: bool = True
    """False for NOINDEX."""
    indexes_empty: bool = False
    indexes_missing: bool = False
    weight: float = 1.0
    """What one occurrence of a word in this field counts for in scores."""
    vectors: VectorSpace | None = None
    sorts_in_lower_case: bool = False
    """True for SORTABLE words and tags, unless UNF or CASESENSITIVE is given."""
    reported_flags: tuple[bytes, ...] = ()
    """The other flags that FT.INFO repeats, such as NOSTEM."""


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """One index of one database."""

    number: int
    """The catalogue version that created it, which no other index has."""
    name: bytes
    on: Literal["HASH", "JSON"]
    prefixes: tuple[bytes, ...]
    """Never empty. The empty prefix selects all keys."""
    fields: tuple[Field, ...]
    stop_words: tuple[bytes, ...] = ()
    arguments: tuple[bytes, ...] = ()
    """The arguments of FT.CREATE after the name, with which another server can create the same index.
    ANALYSIS can only be the first, and is there unless the rest implies it under the setting `plain`.
    TEMPORARY can only be next, followed by `DELETES_DOCUMENTS` unless the documents stay.
    """
    analysis: Analysis = "plain"
    """With "redis", words are stemmed, parameters are unescaped, and results are ranked by default."""
    language: str = "english"
    """Names an algorithm of Snowball 2.2.0. One from another release would need another name."""
    keeps_statistics: bool = False
    """Whether results can be scored. This is true of exactly the indexes created in format 11 or later."""
    score: float = 1.0
    """The SCORE of the documents that have none of their own."""
    score_field: bytes = b""
    """The field of a hash, or the JSON path, that has a document's own score."""
    idle_seconds: int | None = None
    """For a TEMPORARY index, how long it may be unused before it is dropped. Since format 12."""

    def stored_form(self) -> tuple[object, ...]:
        """Return what a shard stores and hashes. For each format, that is the same in every release."""
        values = msgspec.structs.astuple(self)
        if self.idle_seconds is not None:
            return values
        return values[: self.__struct_fields__.index("idle_seconds" if self.keeps_statistics else "analysis")]

    @property
    def deletes_documents(self) -> bool:
        """Whether the documents are deleted when the index is dropped for being idle."""
        at = 4 if self.arguments[:1] == (b"ANALYSIS",) else 2
        return self.idle_seconds is not None and self.arguments[at : at + 2] == DELETES_DOCUMENTS

    @property
    def needs_stemmer(self) -> bool:
        """Whether documents or queries are stemmed. A query's words are, even if all fields have NOSTEM."""
        return self.analysis == "redis" and any(field.kind == "TEXT" for field in self.fields)

    def stems(self, field: Field) -> bool:
        """Return whether the words of a field are stored with their stems."""
        return self.analysis == "redis" and field.kind == "TEXT" and b"NOSTEM" not in field.reported_flags
