"""The indexes and searches of the generated workload, and the commands that carry them.

The model evaluates these structures, so it does not depend on how a node parses the commands. Every index has
the fields that `documents` describes, and every search therefore suits every index.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from comity.simulator.generated.documents import HASH_FIELDS, packed

Metric = Literal["L2", "IP", "COSINE"]

DISTANCE = "d"
"""The name under which KNN returns the distance."""


class CreateIndex(msgspec.Struct, frozen=True, omit_defaults=True, tag="CreateIndex"):
    """FT.CREATE."""

    name: str
    is_json: bool = False
    prefixes: tuple[str, ...] = ("",)
    is_case_sensitive: bool = False
    """Whether the case of tags matters."""
    metric: Metric = "L2"

    def words(self) -> list[str]:
        """Return the command."""
        options = {
            "a": "TAG" + " CASESENSITIVE" * self.is_case_sensitive,
            "b": "NUMERIC INDEXMISSING SORTABLE",
            "c": "TEXT INDEXMISSING SORTABLE",
            "v": f"VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC {self.metric}",
        }
        words = ["FT.CREATE", self.name, "ON", "JSON" if self.is_json else "HASH"]
        words += ["PREFIX", str(len(self.prefixes)), *self.prefixes, "SCHEMA"]
        for name, field in HASH_FIELDS.items():
            words += [f"$.{name}" if self.is_json else field, "AS", name, *options[name].split()]
        return words


class Tags(msgspec.Struct, frozen=True, tag="Tags"):
    """The document has one of these tags. An asterisk at either end stands for any text."""

    patterns: tuple[str, ...]


class Word(msgspec.Struct, frozen=True, tag="Word"):
    """The document has such a word."""

    pattern: str
    names_field: bool


class Phrase(msgspec.Struct, frozen=True, tag="Phrase"):
    """One text has these words in a row."""

    words: tuple[str, ...]


class Between(msgspec.Struct, frozen=True, tag="Between"):
    """The document has a number in this range. A bound that starts with a parenthesis is excluded."""

    low: str
    high: str


class Lacks(msgspec.Struct, frozen=True, tag="Lacks"):
    """The document lacks a field."""

    field: str


class Within(msgspec.Struct, frozen=True, tag="Within"):
    """The document's vector is at most this far from another."""

    vector: tuple[float, ...]
    radius: float


class AllOf(msgspec.Struct, frozen=True, tag="AllOf"):
    """All parts hold. Without parts, this is the query `*`."""

    parts: tuple[Query, ...] = ()


class AnyOf(msgspec.Struct, frozen=True, tag="AnyOf"):
    """One of the parts holds."""

    parts: tuple[Query, ...]


class Not(msgspec.Struct, frozen=True, tag="Not"):
    """The part does not hold."""

    part: Query


Query = Tags | Word | Phrase | Between | Lacks | Within | AllOf | AnyOf | Not


class Search(msgspec.Struct, frozen=True, omit_defaults=True, tag="Search"):
    """FT.SEARCH."""

    index: str
    query: Query = AllOf()
    nearest: int = 0
    """The number of matches nearest to `vector` that are kept, or 0 to keep all."""
    vector: tuple[float, ...] = ()
    sort_by: str = ""
    is_descending: bool = False
    offset: int = 0
    count: int = 10
    returned: tuple[str, ...] | None = None
    """The fields to return, or None for whole documents."""

    def words(self) -> list[str]:
        """Return the command."""
        parameters: list[str] = []
        text = _text(self.query, parameters)
        if self.nearest:
            vector = _parameter(packed(self.vector), parameters)
            text = f"{text if text == '*' else f'({text})'}=>[KNN {self.nearest} @v {vector} AS {DISTANCE}]"
        words: list[object] = ["FT.SEARCH", self.index, text]
        if self.returned is not None:
            words += ["RETURN", len(self.returned), *self.returned] if self.returned else ["NOCONTENT"]
        if self.sort_by:
            words += ["SORTBY", self.sort_by, "DESC" if self.is_descending else "ASC"]
        if (self.offset, self.count) != (0, 10):
            words += ["LIMIT", self.offset, self.count]
        if parameters:
            words += ["PARAMS", len(parameters), *parameters]
        return [*map(str, words), "DIALECT", "2"]


def _parameter(value: str, parameters: list[str]) -> str:
    parameters += [f"p{len(parameters)}", value]
    return f"${parameters[-2]}"


def _text(query: Query, parameters: list[str]) -> str:
    """Return a query's text, and add the names and values of its parameters to `parameters`."""
    match query:
        case Tags((tag,)) if "*" not in tag:
            return f"@a:{{{_parameter(tag, parameters)}}}"
        case Tags(patterns):
            return (
                "@a:{" + " | ".join(each.replace(" ", "\\ ").replace("-", "\\-") for each in patterns) + "}"
            )
        case Word(pattern, names_field):
            return "@c:" * names_field + pattern
        case Phrase(words):
            return f'@c:"{" ".join(words)}"'
        case Between(low, high):
            return f"@b:[{low} {high}]"
        case Lacks(field):
            return f"ismissing(@{field})"
        case Within(vector, radius):
            return f"@v:[VECTOR_RANGE {radius} {_parameter(packed(vector), parameters)}]"
        case Not(part):
            return f"-({_text(part, parameters)})"
        case AllOf(parts) | AnyOf(parts):
            separator = " " if isinstance(query, AllOf) else " | "
            return separator.join(f"({_text(part, parameters)})" for part in parts) or "*"
