"""Walks over `Cells` that can pause among deleted keys, which a disk-backed store has to step over."""

from collections.abc import Iterator

from comity.replica.keyed import Cells

PAUSE = b""
"""The key and the value of an item that is no stored key, but a place at which a walk should end its step."""


def walk_with_pauses(cells: Cells, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
    """Like `Cells.walk`, but also yield (hash, `PAUSE`, `PAUSE`) after each long stretch of deleted keys.

    That hash exceeds `position` and the hashes of all earlier items, and the walk can resume at it. Replicas
    pause at different places. Storage without a method of this name never pauses.
    """
    items: Iterator[tuple[int, bytes, bytes]] = getattr(cells, "walk_with_pauses", cells.walk)(position)
    return items
