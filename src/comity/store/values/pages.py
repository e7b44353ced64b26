"""A long array of bytes, stored as a tree of pages. Large strings and Bloom filters are such arrays.

A page's key is its number. Bytes that are not stored are zeros, so a page may be short or missing. Growing an
array therefore takes constant time, and a change rewrites only the pages that it touches.
"""

from collections.abc import Iterable, Iterator
from itertools import repeat
from struct import Struct

from comity.store.values.tree import Tree

_key = Struct(">I").pack
"""Returns the key of a page, given its number."""


class Pages(dict[int, bytes | bytearray]):
    """The pages that one command has used, by number. Changes stay here until `write_to`, so a command can
    still fail without an effect.
    """

    def __init__(self, tree: Tree | None, page_bytes: int) -> None:
        self._tree = tree
        self._page_bytes = page_bytes
        self.changed: dict[int, bytearray] = {}

    def __missing__(self, number: int) -> bytes:
        page = self[number] = (self._tree.get(_key(number)) if self._tree is not None else None) or b""
        return page

    def set_bits(self, positions: Iterable[int]) -> None:
        """Set bits. The bits of a byte count from the lowest."""
        changed, page_bytes = self.changed, self._page_bytes
        for position in positions:
            number, offset = divmod(position >> 3, page_bytes)
            page = changed.get(number)
            if page is None or offset >= len(page):
                page = self._writable(number, offset + 1)
            page[offset] |= 1 << (position & 7)

    def overwrite(self, start: int, data: bytes) -> None:
        """Replace the bytes from offset `start` with `data`."""
        done = 0
        while done < len(data):
            number, offset = divmod(start + done, self._page_bytes)
            part = data[done : done + self._page_bytes - offset]
            done += len(part)
            if self[number] or part != bytes(len(part)):
                page = self._writable(number, offset + len(part))
                page[offset : offset + len(part)] = part
                if not page[-1]:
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


def stored_pages(all_pages: Iterable[bytes], page_bytes: int) -> tuple[list[bytes], list[bytes]]:
    """Return the keys and the values of the tree that holds consecutive pages."""
    keys, pages, zeros = [], [], bytes(page_bytes)
    for number, page in enumerate(all_pages):
        if page != zeros:
            keys.append(_key(number))
            pages.append(page)
    return keys, pages


def read_bytes(tree: Tree, page_bytes: int, start: int, stop: int) -> bytes:
    """Return the bytes [start, stop) of an array."""
    number, offset = divmod(start, page_bytes)
    if offset + stop - start > page_bytes:
        return b"".join(read_pieces(tree, page_bytes, start, stop))
    page: bytes = tree.get(_key(number)) or b""
    return page[offset : offset + stop - start].ljust(stop - start, b"\0")


def read_pieces(tree: Tree, page_bytes: int, start: int, stop: int) -> Iterator[bytes]:
    """Yield the bytes [start, stop) of an array, in one piece for each page."""
    first, end = -(-start // page_bytes), stop // page_bytes
    if start < (head_stop := min(first * page_bytes, stop)):
        yield read_bytes(tree, page_bytes, start, head_stop)
    if first < end:
        following, zeros = first, bytes(page_bytes)
        for leaf in tree.leaves_between(_key(first), _key(end)):
            for at, key in enumerate(leaf.keys):
                if first <= (number := int.from_bytes(key)) < end:
                    if number > following:
                        yield from repeat(zeros, number - following)
                    yield leaf.values[at].ljust(page_bytes, b"\0")
                    following = number + 1
        yield from repeat(zeros, end - following)
    if head_stop <= end * page_bytes < stop:
        yield read_bytes(tree, page_bytes, end * page_bytes, stop)
