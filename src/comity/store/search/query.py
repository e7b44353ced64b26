"""A parsed FT.SEARCH. A `field` is a position in `Definition.fields`, and text is already case-folded."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

Part = Literal["whole", "prefix", "suffix", "infix", "wildcard", "fuzzy1", "fuzzy2", "fuzzy3"]
"""A wildcard keeps its backslashes. The digit of a fuzzy word is the number of edits that it allows."""


class Pattern(NamedTuple):
    """A tag or a word, or a part of one."""

    text: bytes
    part: Part = "whole"


@dataclass(frozen=True, slots=True)
class And:
    """Matches if all parts do. Without parts, it matches every document."""

    parts: tuple[Condition, ...]


@dataclass(frozen=True, slots=True)
class Or:
    """Matches if any part does. Without parts, it matches no document."""

    parts: tuple[Condition, ...]


@dataclass(frozen=True, slots=True)
class Not:
    """Matches the documents that `part` does not."""

    part: Condition


@dataclass(frozen=True, slots=True)
class Term:
    """Matches if a TAG field has such a tag, or a TEXT field such a word."""

    field: int
    pattern: Pattern


@dataclass(frozen=True, slots=True)
class Phrase:
    """Matches if one text of a field has these words in a row."""

    field: int
    words: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Range:
    """Matches if a field has a number from `low` to `high`. An open bound is moved to the next float."""

    field: int
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Within:
    """Matches if a GEO field has a point in a circle, whose center is a (longitude, latitude)."""

    field: int
    center: tuple[float, float]
    radius_m: float


@dataclass(frozen=True, slots=True)
class Missing:
    """Matches if a document lacks a field."""

    field: int


@dataclass(frozen=True, slots=True)
class Near:
    """VECTOR_RANGE. `distance_name` is the name under which the distance is returned, or b""."""

    field: int
    vector: bytes
    radius: float
    distance_name: bytes = b""


class Spacing(NamedTuple):
    """SLOP, which is how many other words may lie between some words, and INORDER."""

    slop: int | None = None
    is_ordered: bool = False


ANY_SPACING = Spacing()


@dataclass(frozen=True, slots=True)
class Proximity:
    """Matches if all parts do, with their words so spaced. `unspaced` is the same without the spacing."""

    unspaced: Condition
    parts: tuple[Clause, ...]
    spacing: Spacing


@dataclass(frozen=True, slots=True)
class Clause:
    """A part of a query as it was written, which scores and the distances between words depend on.

    kind       has
    word       one `Term` for each field, all with the same whole word or stem
    expansion  one `Term` for each field, all with the same affix, wildcard or fuzzy word
    all        parts that must all match; a phrase is one
    any        parts of which one must match; a word with its stems is one
    optional   one part, which need not match
    other      any other condition, such as tags, a range, a negation or `*`
    """

    kind: Literal["word", "expansion", "all", "any", "optional", "other"]
    condition: Condition
    """The documents that this clause matches."""
    parts: tuple[Clause, ...] = ()
    terms: tuple[Term, ...] = ()
    weight: float = 1.0
    spacing: Spacing = ANY_SPACING


Condition = And | Or | Not | Term | Phrase | Proximity | Range | Within | Missing | Near

EVERYTHING = And(())
NOTHING = Or(())


class Nearest(NamedTuple):
    """KNN: keeps the `count` matches that are nearest to a vector."""

    field: int
    vector: bytes
    count: int  # type: ignore[assignment]
    distance_name: bytes


class Returned(NamedTuple):
    """One item of RETURN."""

    source: bytes
    """The name of a field or a distance, a field of the hash, or a JSON path."""
    name: bytes
    """The name in the reply."""


class Search(NamedTuple):
    """The query and the options."""

    condition: Condition
    nearest: Nearest | None = None
    offset: int = 0
    count: int = 10  # type: ignore[assignment]
    sort_by: bytes = b""
    """The name of a field or a distance. Ties, and all results without it, are ordered by key."""
    is_descending: bool = False
    returned: tuple[Returned, ...] | None = None
    """None returns whole documents."""
    has_content: bool = True
    dialect: int = 1
    only_keys: frozenset[bytes] | None = None
    """INKEYS."""
    distance_names: frozenset[bytes] = frozenset()
    """The names that the query gives to distances."""
    clause: Clause = Clause("other", EVERYTHING)
    """The query without FILTER and GEOFILTER."""
    filters: tuple[Condition, ...] = ()
    """FILTER and GEOFILTER, which `condition` includes."""
    scorer: bytes = b"TFIDF"
    with_scores: bool = False
    is_ranked: bool = False
    """Whether the hits are ordered by score. That is unnecessary if all scores are equal."""
