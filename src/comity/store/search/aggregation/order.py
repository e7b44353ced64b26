"""The order of SORTBY and of FIRST_VALUE BY: nulls, numbers, strings. Missing values are always last."""

import math

from comity.store.search.expressions.values import Items, Row, plain
from comity.store.search.ordering import sort_key

_MISSING = b"\xff"


def order_of(row: Row, slot: int, is_descending: bool) -> bytes:
    """Return a byte string that sorts as a property does. A list counts as its first value."""
    if slot not in row:
        return _MISSING
    value = plain(row[slot])
    while isinstance(value, Items):
        value = plain(value.values[0]) if value.values else None
    if isinstance(value, float) and math.isnan(value):
        return _MISSING
    rank = 0 if value is None else 1 if isinstance(value, float) else 2
    ordered = sort_key(value + 0.0 if isinstance(value, float) else value, is_descending)
    return b"%c%b" % (2 - rank if is_descending else rank, ordered)
