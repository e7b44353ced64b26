"""The limits on a request of etcd's API, which the front, the revisioned map and the import share."""

from collections.abc import Callable, Iterable

REQUEST_BYTES, MAX_REQUEST_BYTES = 1536 << 10, 32 << 20
"""etcd's default for --max-request-bytes, and the highest value that a front accepts."""
TXN_OPS, MAX_TXN_OPS = 128, 10_000
"""The same for --max-txn-ops. The map's own limit is the second, and the first before format 18."""
MAX_TXN_PARTS = 3 * MAX_TXN_OPS
"""The comparisons and operations of a transaction and all its nested ones. etcd has no such limit, and its
default lets four levels have a million operations.
"""

type Shape[T] = tuple[tuple[int, int, int], Iterable[T]]
"""The lengths of a transaction's comparisons and of its two branches, and the transactions in those."""


def is_too_long[T](
    transaction: T, shape_of: Callable[[T], Shape[T]], max_ops: int, max_parts: float = MAX_TXN_PARTS
) -> bool:
    """Count as etcd does: no list may exceed the limit, and a nested transaction has what the longest list
    around it leaves. This looks into no list that is too long.
    """
    pending, parts = [(transaction, max_ops)], 0
    while pending:
        current, limit = pending.pop()
        lengths, nested = shape_of(current)
        parts += sum(lengths)
        left = limit - max(lengths)
        if left < 0 or parts > max_parts:
            return True
        pending += [(each, left) for each in nested]
    return False
