"""The operands of the query parser, and how operators and attributes combine them into clauses."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import filterfalse

from comity.store.errors import CommandError
from comity.store.search.limits import MAX_QUERY_DEPTH
from comity.store.search.options import NO_PHONETICS, over_limit, shown, unsupported
from comity.store.search.query import (
    ANY_SPACING,
    EVERYTHING,
    NOTHING,
    And,
    Clause,
    Condition,
    Near,
    Not,
    Or,
    Pattern,
    Proximity,
    Spacing,
    Term,
)
from comity.store.search.selection import leaves_of
from comity.store.search.text.query_options import slop_of
from comity.store.search.tokens import number_of

MAX_KEPT_LEVELS = 16
"""Groups with the same operator are merged from this level on, so that they do not count as depth."""
MAX_WEIGHT = 1_000_000_000

_SPACING_ADVICE = b"apply it to whole words only, as in (@title:(red bike)=>{$slop: 1}) @price:[1 9]"


def _flattened(kind: type[And | Or], parts: Sequence[Clause]) -> Iterator[Condition]:
    for part in parts:
        found = part.condition
        yield from found.parts if isinstance(found, kind) and found.parts else (found,)


def any_clause(parts: Sequence[Clause]) -> Clause:
    """Return the union of some clauses."""
    return Clause("any", Or(tuple(_flattened(Or, parts))), tuple(parts))


def _has_only_words(clause: Clause) -> bool:
    return clause.kind == "word" or (
        clause.kind in {"all", "any"} and all(map(_has_only_words, clause.parts))
    )


def _ignores_spacing(clause: Clause) -> bool:
    """Return whether a clause is one whole tag or a negation, which Redis leaves out of the distances."""
    match clause.condition:
        case Not() | Term(_, Pattern(_, "whole")) | Or((Term(_, Pattern(_, "whole")),)):
            return True
        case _:
            return False


def _reject_vectors(condition: Condition) -> None:
    if any(isinstance(leaf, Near) for leaf in leaves_of(condition)):
        raise unsupported(b"VECTOR_RANGE after ~", b"make it a condition of its own")


def all_clause(parts: Sequence[Clause], spacing: Spacing) -> Clause:
    """Return the intersection of some clauses, whose words must have a spacing. Raise `CommandError`."""
    if spacing == ANY_SPACING or any(part.condition == NOTHING for part in parts):
        return Clause("all", And(tuple(_flattened(And, parts))), tuple(parts))
    spaced, rest = tuple(filter(_has_only_words, parts)), list(filterfalse(_has_only_words, parts))
    # Redis loses matches in these cases, often depending on the order in which documents were added.
    if not all(map(_ignores_spacing, rest)):
        raise unsupported(b"a pattern, a range, a list of tags or ~ with SLOP or INORDER", _SPACING_ADVICE)
    if len(spaced) == 1 and not spacing.is_ordered:
        raise unsupported(b"SLOP for one word among other conditions", _SPACING_ADVICE)
    if len(spaced) < 2:
        return all_clause(parts, ANY_SPACING)
    proximity = Proximity(And(tuple(_flattened(And, spaced))), spaced, spacing)
    others = _flattened(And, rest)
    return Clause("all", And((proximity, *others)), tuple(parts), spacing=spacing)


def _checked(depth: int) -> int:
    if depth > MAX_QUERY_DEPTH:
        raise over_limit(b"the depth of the query", MAX_QUERY_DEPTH)
    return depth


@dataclass(slots=True)
class Operand:
    """One clause, or several that `operator` joins. Without any, it consisted of stop words."""

    parts: list[Clause]
    operator: str = ""
    spacing: Spacing = ANY_SPACING
    weight: float = 1.0
    depth: int = 0
    levels: int = 0
    """Unlike `depth`, this counts groups within groups of the same operator."""
    is_scoped: bool = False
    """Whether it follows `@field:`. As in Redis, any other group takes in its neighbors."""

    def clause(self) -> Clause:
        """Return the finished clause."""
        if self.operator == "and":
            found = all_clause(self.parts, self.spacing)
        else:
            found = any_clause(self.parts) if self.operator else self.parts[0]
        if self.weight != 1 and not self.operator and found.kind == "any":  # Redis does not weigh the stems.
            return replace(found, parts=(replace(found.parts[0], weight=self.weight), *found.parts[1:]))
        return found if self.weight == 1 else replace(found, weight=self.weight)

    def prefixed(self, operator: str) -> Operand:
        """Return the result of "-" or "~"."""
        if not self.parts:
            return self
        part = self.clause()
        if operator == "-":
            found = Clause("other", Not(part.condition))
        else:
            _reject_vectors(part.condition)
            found = Clause("optional", EVERYTHING, (part,))
        return Operand([found], depth=_checked(self.depth + 1), levels=self.levels + 1)

    def joined(self, operator: str, right: Operand, spacing: Spacing, dialect: int) -> Operand:
        """Return the result of "and" or "|", which may be one of the operands. A new group has `spacing`."""
        if not self.parts or not right.parts:
            return self if self.parts else right
        if self.operator == operator and not self.is_scoped:
            self.parts += self._take_in(right)
            return self
        if right.operator == operator and not right.is_scoped and dialect > 1:
            right.parts[:0] = right._take_in(self)
            return right
        group = Operand([], operator, spacing)
        group.parts = group._take_in(self) + group._take_in(right)
        return group

    def _take_in(self, other: Operand) -> list[Clause]:
        is_alike = other.operator == self.operator and other.weight == 1
        is_alike &= other.operator == "|" or other.spacing == self.spacing == ANY_SPACING
        self.depth = _checked(max(self.depth, other.depth + (not is_alike)))
        self.levels = max(self.levels, other.levels + 1)
        return other.parts if is_alike and other.levels >= MAX_KEPT_LEVELS else [other.clause()]

    def set_attribute(self, name: bytes, value: bytes) -> None:
        """Apply `=>{$name: value}`."""
        invalid = b"Invalid value (%b) for `%b`" % (shown(value), shown(name))
        match name.lower():
            case b"weight":
                if (weight := number_of(value)) is None or weight < 0:
                    raise CommandError(invalid)
                if weight > MAX_WEIGHT:
                    raise over_limit(b"$weight", MAX_WEIGHT)
                self.weight = weight
            case b"slop":
                if (slop := slop_of(value, invalid)) is not None:
                    self.spacing = self.spacing._replace(slop=slop)
            case b"inorder":
                if value.lower() in {b"true", b"1"}:
                    self.spacing = self.spacing._replace(is_ordered=True)
                elif value.lower() not in {b"false", b"0"}:
                    raise CommandError(invalid)
            case b"phonetic":
                raise unsupported(b"$phonetic", NO_PHONETICS)
            case _:
                raise CommandError(b"Invalid attribute " + shown(name))
