"""The parser of the query language: it combines clauses by the precedence of their operators.

Two conditions side by side must both match. How strongly such a pair binds depends on the dialect, and on the
token that begins the second one. So `-a b` excludes both words in dialect 1 and only `a` in dialect 2, where
`-a b*` again excludes both. These are the results of Redis's grammars, on which queries rely.

Pending operators are kept on a list, because client libraries nest one pair of parentheses per condition.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from comity.store.search.limits import MAX_QUERY_DEPTH, MAX_QUERY_NESTING
from comity.store.search.options import NO_RANKING, NO_STEMMING, over_limit, unsupported
from comity.store.search.query import EVERYTHING, NOTHING, And, Condition, Near, Nearest, Not, Or
from comity.store.search.query_reader import QueryReader
from comity.store.search.query_terms import TermClauses
from comity.store.search.query_vectors import VectorClauses

_RANKS_1 = {'"': 1, "-": 2, "other": 3, "field": 4, "scope": 4, "and": 5, "|": 6, "=>": 7}
_RANKS_2 = {"|": 1, "-": 2, "other": 2, "and": 3, "=>": 4, "scope": 5}
_RANKS_2 |= dict.fromkeys(("number", "parameter", "wildcard", "affix"), 6)
"""A pending operator is applied before a token whose rank is not higher. "scope" is `@field:`."""


class Query(NamedTuple):
    """A parsed query."""

    condition: Condition
    nearest: Nearest | None
    distance_names: frozenset[bytes]


@dataclass(slots=True)
class _Operand:
    """One condition, or several that `operator` joins. Without any, it consisted of stop words."""

    parts: list[Condition]
    operator: str = ""
    depth: int = 0

    def condition(self) -> Condition:
        if not self.operator:
            return self.parts[0]
        return And(tuple(self.parts)) if self.operator == "and" else Or(tuple(self.parts))


class _Pending(NamedTuple):
    """An operator that lacks its right operand: "(", "-", "scope", "and" or "|"."""

    operator: str
    left: _Operand
    outer_scope: Sequence[int]


def _single(condition: Condition | None) -> _Operand:
    if isinstance(condition, Or) and condition.parts:
        return _Operand(list(condition.parts), "|", 1)
    return _Operand([] if condition is None else [condition])


def _checked(depth: int) -> int:
    if depth > MAX_QUERY_DEPTH:
        raise over_limit(b"the depth of the query", MAX_QUERY_DEPTH)
    return depth


def _joined(operator: str, left: _Operand, right: _Operand) -> _Operand:
    if not left.parts or not right.parts:
        return left if left.parts else right
    if left.operator != operator:
        left = _Operand([left.condition()], operator, left.depth + 1)
    is_same = right.operator == operator
    left.parts += right.parts if is_same else [right.condition()]
    left.depth = _checked(max(left.depth, right.depth + (not is_same)))
    return left


def _negated(operand: _Operand) -> _Operand:
    return _Operand([Not(operand.condition())], "", _checked(operand.depth + 1)) if operand.parts else operand


class _Parser:
    def __init__(self, reader: QueryReader, scope: Sequence[int], stop_words: Collection[bytes]) -> None:
        self._reader = reader
        self._scope = scope
        self._ranks = _RANKS_1 if reader.dialect == 1 else _RANKS_2
        self._terms = TermClauses(reader, stop_words)
        self._vectors = VectorClauses(reader)
        self._pending: list[_Pending] = []

    def query(self) -> Query:
        reader, nearest = self._reader, None
        if reader.is_at("end"):
            return Query(NOTHING, None, frozenset())
        operand = _single(EVERYTHING) if self._accept_star() else self._expression()
        if reader.accept("=>"):
            reader.expect("[")
            nearest = self._vectors.nearest()
        reader.expect("end")
        condition = operand.condition() if operand.parts else EVERYTHING if nearest else NOTHING
        return Query(condition, nearest, frozenset(self._vectors.distance_names))

    def _accept_star(self) -> bool:
        """Read `*` and the parentheses around it. It cannot be combined with other conditions."""
        reader, depth = self._reader, 0
        while reader.is_at("(", ahead=depth):
            depth += 1
        if not reader.is_at("*", ahead=depth):
            return False
        for kind in "(" * depth + "*" + ")" * depth:
            reader.expect(kind)
        return True

    def _push(self, operator: str, left: _Operand | None = None) -> None:
        if len(self._pending) == MAX_QUERY_NESTING:
            raise over_limit(b"the nesting of the query", MAX_QUERY_NESTING)
        self._pending.append(_Pending(operator, left or _Operand([]), self._scope))

    def _apply_last(self, operand: _Operand) -> _Operand:
        operator, left, self._scope = self._pending.pop()
        if operator in {"and", "|"}:
            return _joined(operator, left, operand)
        return _negated(operand) if operator == "-" else operand

    def _last_operator(self) -> str:
        return self._pending[-1].operator if self._pending else ""

    def _expression(self) -> _Operand:
        """Read up to the end, or up to the arrow of KNN."""
        reader, ranks = self._reader, self._ranks
        operand = self._operand()
        while True:
            token = reader.peek()
            kind = token.kind if token.part == "whole" else "affix"
            rank = 0 if kind in {")", "end"} else ranks.get(kind, ranks["other"])
            while ranks.get(self._last_operator(), -1) >= rank:
                operand = self._apply_last(operand)
            if kind == "end" or (kind == "=>" and reader.is_at("[", ahead=1)):
                if self._pending:
                    hint = b": KNN must follow one condition, such as a whole filter in parentheses"
                    raise reader.error(token, b"Syntax error" + (b"" if kind == "end" else hint))
                return operand
            if kind == ")" and self._pending:
                reader.next()
                operand = self._apply_last(operand)
            elif reader.accept("=>"):
                self._read_attributes(operand)
            else:
                operator = "|" if reader.accept("|") else "and"
                if self._last_operator() == operator:
                    operand = self._apply_last(operand)
                self._push(operator, operand)
                operand = self._operand()

    def _read_attributes(self, operand: _Operand) -> None:
        if len(operand.parts) == 1 and isinstance(near := operand.parts[0], Near):
            operand.parts[0] = self._vectors.with_attributes(near)
        else:
            self._vectors.reject_attributes()

    def _operand(self) -> _Operand:
        """Read one clause, and leave the operators before it pending."""
        reader = self._reader
        while True:
            if reader.is_at("(", "-"):
                self._push(reader.next().kind)
            elif not reader.is_at("field"):
                return self._words()
            elif (clause := self._field_clause()) is not None:
                return _single(clause)

    def _field_clause(self) -> Condition | None:
        """Read a clause that begins with a field. For TEXT fields, only begin their scope."""
        reader = self._reader
        name = reader.next()
        if reader.is_at("comparison"):
            return self._terms.comparison(name)
        names = [name]
        while reader.accept("|"):
            names.append(reader.expect("word", "number"))
        reader.expect(":")
        if len(names) == 1 and reader.accept("{"):
            return self._terms.tags(name)
        if len(names) == 1 and reader.accept("["):
            if not reader.is_at("word") or reader.peek().text.upper() != b"VECTOR_RANGE":
                return self._terms.numbers(name)
            reader.next()
            return self._vectors.within(name)
        self._push("scope")
        fields = {reader.field(each, "TEXT") for each in names}
        self._scope = sorted(fields.intersection(self._scope))
        return None

    def _words(self) -> _Operand:
        reader, terms = self._reader, self._terms
        token = reader.peek()
        if token.kind == "~":
            raise unsupported(b"the optional operator ~", NO_RANKING)
        if token.kind == "%":
            raise unsupported(b"fuzzy matching with %", NO_STEMMING)
        if reader.dialect > 1:
            if reader.is_at("word") and token.text.lower() == b"ismissing" and reader.is_at("(", ahead=1):
                reader.next()
                return _single(terms.missing())
            return _single(terms.word(self._scope))
        if reader.accept('"'):
            return _single(terms.phrase(self._scope))
        # In dialect 1, a run of plain words is one operand. Only its first two may be numbers.
        is_run = reader.is_at("word", "number") and not terms.is_stop_word(token)
        operand, kinds = _single(terms.word(self._scope)), ["word", "number"]
        while is_run and reader.is_at(*kinds) and not terms.is_stop_word(reader.peek()):
            operand, kinds = _joined("and", operand, _single(terms.word(self._scope))), ["word"]
        return operand


def parse_query(reader: QueryReader, scope: Sequence[int], stop_words: Collection[bytes]) -> Query:
    """Parse a whole query, whose words are searched in the fields `scope`. Raise `CommandError`."""
    return _Parser(reader, scope, stop_words).query()
