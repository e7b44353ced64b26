"""The parser of the query language: it combines clauses by the precedence of their operators.

Two conditions side by side must both match. How strongly such a pair binds depends on the dialect, and on the
token that begins the second one. So `-a b` excludes both words in dialect 1 and only `a` in dialect 2, where
`-a b*` again excludes both. These are the results of Redis's grammars, on which queries rely.

Pending operators are kept on a list, because client libraries nest one pair of parentheses per condition.
"""

from collections.abc import Sequence
from typing import NamedTuple

from comity.store.search.limits import MAX_QUERY_NESTING
from comity.store.search.options import over_limit
from comity.store.search.query import EVERYTHING, NOTHING, Clause, Condition, Near, Nearest
from comity.store.search.query_reader import QueryReader
from comity.store.search.query_terms import TermClauses
from comity.store.search.query_vectors import VectorClauses
from comity.store.search.text.operands import Operand
from comity.store.search.text.query_options import TextOptions
from comity.store.search.text.words import Scope, WordClauses

_RANKS_1 = {"~": 1, '"': 2, "-": 3, "other": 4, "field": 5, "scope": 5, "and": 6, "|": 7, "=>": 8}
_RANKS_2 = {"|": 1, "-": 2, "~": 2, "other": 2, "and": 3, "=>": 4, "scope": 5}
_RANKS_2 |= dict.fromkeys(("number", "parameter", "wildcard", "affix", "%"), 6)
"""A pending operator is applied before a token whose rank is not higher. "scope" is `@field:`."""


class Query(NamedTuple):
    """A parsed query."""

    clause: Clause
    nearest: Nearest | None
    distance_names: frozenset[bytes]


class _Pending(NamedTuple):
    """An operator that lacks its right operand: "(", "-", "~", "scope", "and" or "|"."""

    operator: str
    left: Operand
    outer_scope: Scope


def _single(clause: Clause | None) -> Operand:
    return Operand([] if clause is None else [clause])


def _other(condition: Condition) -> Operand:
    return _single(Clause("other", condition))


class _Parser:
    def __init__(self, reader: QueryReader, scope: Sequence[int], options: TextOptions) -> None:
        self._reader = reader
        self._scope = Scope(scope)
        self._spacing = options.spacing
        self._ranks = _RANKS_1 if reader.dialect == 1 else _RANKS_2
        self._terms = TermClauses(reader, options.ignores_stop_words)
        self._text = WordClauses(reader, self._terms, options.stemming_language(reader.definition))
        self._vectors = VectorClauses(reader)
        self._pending: list[_Pending] = []

    def query(self) -> Query:
        reader, nearest = self._reader, None
        if reader.is_at("end"):
            return Query(Clause("other", NOTHING), None, frozenset())
        operand = _other(EVERYTHING) if self._accept_star() else self._expression()
        if reader.accept("=>"):
            reader.expect("[")
            nearest = self._vectors.nearest()
        reader.expect("end")
        clause = operand.clause() if operand.parts else Clause("other", EVERYTHING if nearest else NOTHING)
        return Query(clause, nearest, frozenset(self._vectors.distance_names))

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

    def _push(self, operator: str, left: Operand | None = None) -> None:
        if len(self._pending) == MAX_QUERY_NESTING:
            raise over_limit(b"the nesting of the query", MAX_QUERY_NESTING)
        self._pending.append(_Pending(operator, left or Operand([]), self._scope))

    def _apply_last(self, operand: Operand) -> Operand:
        operator, left, self._scope = self._pending.pop()
        if operator in {"and", "|"}:
            return left.joined(operator, operand, self._spacing, self._reader.dialect)
        operand.is_scoped |= operator == "scope"
        return operand.prefixed(operator) if operator in {"-", "~"} else operand

    def _last_operator(self) -> str:
        return self._pending[-1].operator if self._pending else ""

    def _expression(self) -> Operand:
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

    def _read_attributes(self, operand: Operand) -> None:
        if len(operand.parts) == 1 and isinstance(near := operand.parts[0].condition, Near):
            operand.parts[0] = Clause("other", self._vectors.with_attributes(near))
        else:
            for name in self._reader.attributes():
                operand.set_attribute(name.text, self._reader.value())

    def _operand(self) -> Operand:
        """Read one clause, and leave the operators before it pending."""
        reader = self._reader
        while True:
            if reader.is_at("(", "-", "~"):
                self._push(reader.next().kind)
            elif not reader.is_at("field"):
                return self._words()
            elif (clause := self._field_clause()) is not None:
                return _other(clause)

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
        self._scope = Scope(sorted(fields.intersection(self._scope.fields)), is_named=True)
        return None

    def _words(self) -> Operand:
        reader, terms, text = self._reader, self._terms, self._text
        token = reader.peek()
        if token.kind == "%":
            return _single(text.fuzzy(self._scope))
        if reader.dialect > 1:
            if reader.is_at("word") and token.text.lower() == b"ismissing" and reader.is_at("(", ahead=1):
                reader.next()
                return _other(terms.missing())
            return _single(text.word(self._scope))
        if reader.accept('"'):
            return _single(text.phrase(self._scope))
        # In dialect 1, a run of plain words is one operand. Only its first two may be numbers.
        is_run = reader.is_at("word", "number") and not terms.is_stop_word(token)
        operand, kinds = _single(text.word(self._scope)), ["word", "number"]
        while is_run and reader.is_at(*kinds) and not terms.is_stop_word(reader.peek()):
            word = _single(text.word(self._scope))
            operand, kinds = operand.joined("and", word, self._spacing, reader.dialect), ["word"]
        return operand


def parse_query(reader: QueryReader, scope: Sequence[int], options: TextOptions) -> Query:
    """Parse a whole query, whose words are searched in the fields `scope`. Raise `CommandError`."""
    return _Parser(reader, scope, options).query()
