"""Parses the arguments of REV.TXN, and rejects a transaction that is too long or writes a name twice."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from itertools import chain

from comity.formats.etcd_limits import MAX_TXN_OPS, MAX_TXN_PARTS, TXN_OPS, Shape, is_too_long
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.errors import CommandError
from comity.store.types.revisioned import errors
from comity.store.types.revisioned.layout import Span
from comity.store.types.revisioned.requests import (
    FIELDS,
    RELATIONS,
    VALUE,
    Comparison,
    Delete,
    Operation,
    Put,
    Range,
    Transaction,
    Words,
    parse_delete,
    parse_put,
    parse_range,
    parse_span,
)

MAX_DEPTH = 128
_PARSERS: dict[bytes, Callable[[Words], Operation]] = {
    b"PUT": parse_put,
    b"RANGE": parse_range,
    b"DELETE": parse_delete,
}


def parse_transaction(args: list[bytes], format_: int) -> Transaction:
    """Return the transaction in a command, under the limits of a cluster format. Raise `CommandError`."""
    if format_ >= WITH_GUARDED_STORES:
        parser = _Parser(Words(args), MAX_TXN_OPS, MAX_TXN_PARTS, errors.TOO_LONG)
    else:
        parser = _Parser(Words(args), TXN_OPS, math.inf, errors.TOO_MANY)
    transaction = parser.parse()
    _writes_of(transaction.then)
    _writes_of(transaction.otherwise)
    return transaction


class _Parser:
    """Stops at the first word that it knows to be too many, so that a huge command costs little."""

    def __init__(self, words: Words, max_ops: int, max_parts: float, refusal: bytes) -> None:
        self._words, self._max_ops, self._max_parts, self._refusal = words, max_ops, max_parts, refusal
        self._parts = 0

    def parse(self) -> Transaction:
        transaction = self._transaction(0)
        self._words.end()
        if is_too_long(transaction, _shape_of, self._max_ops, self._max_parts):
            raise CommandError(self._refusal)
        return transaction

    def _transaction(self, depth: int) -> Transaction:
        if depth > MAX_DEPTH:
            raise CommandError(self._refusal)
        words, comparisons = self._words, []
        while words.option(b"IF"):
            self._count_part()
            span, field = parse_span(words), FIELDS.index(words.one_of(*FIELDS[VALUE:]))
            relation = RELATIONS[words.one_of(*RELATIONS)]
            operand = words.take() if field == VALUE else words.number()
            comparisons.append(Comparison(span, field, relation, operand))
        then = self._branch(depth) if words.option(b"THEN") else []
        return Transaction(comparisons, then, self._branch(depth) if words.option(b"ELSE") else [])

    def _branch(self, depth: int) -> list[Operation]:
        words = self._words
        found: list[Operation] = []
        while name := words.option(b"PUT", b"RANGE", b"DELETE", b"TXN"):
            self._count_part()
            if len(found) == self._max_ops:
                raise CommandError(self._refusal)
            if name == b"TXN":
                found.append(self._transaction(depth + 1))
                words.one_of(b"END")
            else:
                found.append(_PARSERS[name](words))
        return found

    def _count_part(self) -> None:
        self._parts += 1
        if self._parts > self._max_parts:
            raise CommandError(self._refusal)


def _shape_of(transaction: Transaction) -> Shape[Transaction]:
    then, otherwise = transaction.then, transaction.otherwise
    nested = (each for each in chain(then, otherwise) if isinstance(each, Transaction))
    return (len(transaction.comparisons), len(then), len(otherwise)), nested


def _writes_of(branch: list[Operation]) -> tuple[set[bytes], list[Span]]:
    """Return the names that a branch may put and the spans that it may delete, or raise `CommandError` if
    etcd takes them for a conflict. It overlooks a deletion that has no upper end, or is nested after the put.
    """
    names: set[bytes] = set()
    deleted: list[Span] = []
    bounds: list[bytes] = []

    def delete(spans: list[Span]) -> None:
        deleted.extend(spans)
        for span in spans:
            _cover(bounds, span)

    def put(more: list[bytes]) -> None:
        count = len(names)
        names.update(more)
        if len(names) < count + len(more) or any(bisect_right(bounds, name) % 2 for name in more):
            raise CommandError(errors.DUPLICATE)

    delete([each.span for each in branch if isinstance(each, Delete)])
    for each in branch:
        if isinstance(each, Transaction):
            (first, first_spans), (second, second_spans) = _writes_of(each.then), _writes_of(each.otherwise)
            put(list(first | second))
            delete(first_spans + second_spans)
    put([each.name for each in branch if isinstance(each, Put)])
    return names, deleted


def _cover(bounds: list[bytes], span: Span) -> None:
    """Add a span with an upper end to `bounds`: ascending names, at which spans start and stop in turns."""
    if span.stop is None or span.stop <= span.start:
        return
    low, high = bisect_left(bounds, span.start), bisect_right(bounds, span.stop)
    bounds[low:high] = [name for name, at in ((span.start, low), (span.stop, high)) if at % 2 == 0]


def is_read_only(transaction: Transaction) -> bool:
    """Return True if a transaction has no put and no deletion in any branch."""
    return all(
        is_read_only(each) if isinstance(each, Transaction) else isinstance(each, Range)
        for each in transaction.then + transaction.otherwise
    )
