"""A long array of bits, stored as a tree of pages.

A page's key is its number. Its trailing zero bytes are left out, and so is a page of only zeros. Creating a
filter therefore takes constant time, and adding an item rewrites a few pages, however large the filter is.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.store.values.tree import Tree

PAGE_BYTES = 4096
PAGE_BITS = 8 * PAGE_BYTES


def _key(number: int) -> bytes:
    return number.to_bytes(4, "big")


class Pages(dict[int, bytes | bytearray]):
    """The pages that one command has used, by number. Changes stay here until `write_to`, so a command can
    still fail without an effect.
    """

    def __init__(self, tree: Tree | None) -> None:
        self._tree = tree
        self.changed: dict[int, bytearray] = {}

    def __missing__(self, number: int) -> bytes:
        page = self[number] = (self._tree.get(_key(number)) if self._tree is not None else None) or b""
        return page

    def set_bit(self, position: int) -> None:
        """Set a bit. The bits of a byte count from the lowest."""
        number, offset = divmod(position >> 3, PAGE_BYTES)
        self._writable(number, offset + 1)[offset] |= 1 << (position & 7)

    def overwrite(self, start: int, data: bytes) -> None:
        """Replace the bytes from offset `start` with `data`."""
        done = 0
        for number, offset, size in _spans(start, len(data)):
            part = data[done : done + size]
            done += size
            if self[number] or part.count(0) < size:
                page = self._writable(number, offset + size)
                page[offset : offset + size] = part
                del page[len(page.rstrip(b"\0")) :]

    def _writable(self, number: int, min_size: int) -> bytearray:
        page = self.changed.get(number)
        if page is None:
            page = self[number] = self.changed[number] = bytearray(self[number])
        if len(page) < min_size:
            page += bytes(min_size - len(page))
        return page

    def write_to(self, tree: Tree) -> None:
        """Store the changed pages in a writable version of the tree."""
        for number, page in sorted(self.changed.items()):
            if page:
                tree.put(_key(number), bytes(page))
            else:
                tree.remove(_key(number))


def read_bytes(tree: Tree, start: int, size: int) -> bytes:
    """Return `size` bytes of the array from offset `start`."""
    return b"".join(
        (tree.get(_key(number)) or b"")[offset : offset + length].ljust(length, b"\0")
        for number, offset, length in _spans(start, size)
    )


def _spans(start: int, size: int) -> Iterator[tuple[int, int, int]]:
    """Split a range of bytes into (page number, offset in the page, length)."""
    stop = start + size
    while start < stop:
        number, offset = divmod(start, PAGE_BYTES)
        length = min(PAGE_BYTES - offset, stop - start)
        yield number, offset, length
        start += length
