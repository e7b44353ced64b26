"""The checks of a clock's fields, which also undo what JSON does to them."""

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

_DECIMAL = re.compile(r"0|-?[1-9][0-9]{0,99}")


def canonical_id(node: Any) -> Any:
    """Return the one form of a node ID.

    JSON turns the key 1 into "1" and a tuple into a list, so each of these pairs names one node.
    """
    if isinstance(node, str):
        return int(node) if _DECIMAL.fullmatch(node) else node
    return tuple(node) if isinstance(node, list) else node


def id_order(node: Any) -> tuple[bool, Any]:
    """Return a sort key for canonical IDs, which puts integers before strings."""
    return isinstance(node, str), node


def whole_number(name: str, value: Any) -> int:
    """Return `value` as an `int`. Raises `TypeError` unless it is a number without a fraction."""
    is_whole = value.is_integer() if isinstance(value, float) else hasattr(value, "__index__")
    if not is_whole or isinstance(value, bool):
        raise TypeError(f"{name} must be an integer, not {value!r}")
    return int(value)


def is_canonical(entries: Any, width: int) -> bool:
    """Return True for the usual entries, which need no further work: tuples of `width` fields, with ascending
    positive integer IDs and positive counts.
    """
    if type(entries) is not tuple:
        return False
    previous = 0
    for row in entries:
        if type(row) is not tuple or len(row) != width or type(row[0]) is not int or type(row[1]) is not int:
            return False
        if row[0] <= previous or row[1] < 1:
            return False
        previous = row[0]
    return True


def canonical_entries(entries: Any, width: int, expected: str) -> tuple[Any, ...]:
    """Return rows of `width` fields that begin with a node and a count, as tuples sorted by canonical ID.

    Raises `TypeError` with `expected` for another shape, and `ValueError` unless the rows were sorted.
    """
    try:
        rows = list(entries)
    except TypeError:
        rows = [entries]
    if (rows and isinstance(entries, Mapping)) or not all(
        isinstance(row, list | tuple) and len(row) == width for row in rows
    ):
        raise TypeError(f"{expected}, not {entries!r}")
    result = [(canonical_id(node), whole_number("a count", count), *rest) for node, count, *rest in rows]
    if any(isinstance(row[0], str) for row in rows) and all(
        id_order(low[0]) < id_order(high[0]) for low, high in pairwise(rows)
    ):
        result.sort(key=lambda row: id_order(row[0]))  # As strings, "10" comes before "2".
    for low, high in pairwise(result):
        if id_order(high[0]) <= id_order(low[0]):
            raise ValueError(f"entries must be sorted by node: {high[0]} follows {low[0]}")
    return tuple(result)
