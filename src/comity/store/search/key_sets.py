"""Sets of an index's documents. Those that are ranges of a tree are counted without being read.

No operation handles a whole large set in one call, which would keep the interpreter's lock from the event
loop.
"""

from abc import ABC, abstractmethod
from collections.abc import Container, Iterable, Iterator
from itertools import chain, filterfalse, islice
from typing import Any, Protocol

from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.terms import span_from
from comity.store.types.large_sort import large_sorted
from comity.store.values.tree import Tree

CHUNK_KEYS = 4096
"""The keys of a set in memory that are handled in one call."""
MAX_UNDIVIDED_KEYS = 1 << 18
PARTS = 64
PART_SHIFT = 24
"""A part is chosen by the bits of a hash from this one on, because its dictionary uses the lower ones."""
MAX_KEPT_ENTRIES = 1 << 19
MIN_BISECTED_ENTRIES = 1024
"""It is cheaper to read all of a shorter run than to find a part of it."""
ENTRIES_PER_PROBE = 16
"""Reading this many entries of a run takes about as long as finding one."""
COMPARED_KEYS = 64
"""A complement compares ranges of this many keys directly, and halves longer ones."""


class KeySet(Protocol):
    """An immutable set of keys."""

    def __len__(self) -> int: ...

    def __contains__(self, key: object, /) -> bool: ...

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield all keys, a few at a time."""

    def first(self, count: int) -> list[bytes]:
        """Return the `count` lowest keys, in order."""


class Listed:
    """Keys in memory. Many are divided by hash, because it takes a second to free one set of millions."""

    __slots__ = ("_parts",)

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self._parts: list[dict[bytes, None]] = [{}]
        for chunk in in_chunks(keys):
            self.update(chunk)

    def __del__(self) -> None:
        while self._parts:
            self._parts.pop()

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def __contains__(self, key: object, /) -> bool:
        parts = self._parts
        return key in parts[(hash(key) >> PART_SHIFT) % len(parts)]

    def __iter__(self) -> Iterator[bytes]:
        return keys_in(self.chunks())

    def update(self, keys: Iterable[bytes]) -> None:
        """Add a few keys, while the set is being built."""
        parts = self._parts
        if len(parts) > 1:
            for key in keys:
                parts[(hash(key) >> PART_SHIFT) % PARTS][key] = None
            return
        parts[0].update(dict.fromkeys(keys))
        if len(parts[0]) > MAX_UNDIVIDED_KEYS:
            self._parts = [{} for _ in range(PARTS)]
            self.update(parts[0])

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield all keys, in no particular order."""
        yield from in_chunks(chain.from_iterable(self._parts))  # The generator keeps the set alive.

    def first(self, count: int) -> list[bytes]:
        """Return the `count` lowest keys, in order."""
        return lowest(self, count)


class _Ordered(ABC):
    """A set whose chunks are in key order."""

    @abstractmethod
    def chunks(self) -> Iterator[list[bytes]]:
        """Yield the keys in ascending order."""

    def first(self, count: int) -> list[bytes]:
        """Return the `count` lowest keys, in order."""
        return list(islice(keys_in(self.chunks()), count))


class Run(_Ordered):
    """The keys that follow one prefix in the entries of a tree."""

    def __init__(self, tree: Tree, prefix: bytes, effort: Effort) -> None:
        self._tree, self._prefix, self._effort = tree, prefix, effort
        self._start, self._stop = positions_of(tree, prefix, effort)
        self._kept: tuple[list[bytes], list[Any]] | None = None
        """The keys and values, once `keep` has read them."""

    def __len__(self) -> int:
        return self._stop - self._start

    def __contains__(self, key: object, /) -> bool:
        assert isinstance(key, bytes)
        self._effort.spend(LOOKUP)
        return self._prefix + key in self._tree

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield all keys, in order."""
        return self.between(0, len(self)) if self._kept is None else in_chunks(self._kept[0])

    def keep(self) -> None:
        """Read the entries now and remember them, unless the search has read very many already."""
        if self._kept is None and self._effort.spent + len(self) <= MAX_KEPT_ENTRIES:
            self._effort.keep(len(self))
            self._kept = self._read(0, len(self))

    def _read(self, start: int, stop: int) -> tuple[list[bytes], list[Any]]:
        self._effort.spend(stop - start)
        keys: list[bytes] = []
        values: list[Any] = []
        skipped = len(self._prefix)
        for entries, held in self._tree.spans(self._start + start, self._start + stop):
            keys += [entry[skipped:] for entry in entries]
            values += held
        return keys, values

    def between(self, start: int, stop: int) -> Iterator[list[bytes]]:
        """Yield the keys at the positions [start, stop)."""
        return tails(self._tree, self._start + start, self._start + stop, len(self._prefix), self._effort)

    def entries_near(self, keys: list[bytes]) -> tuple[list[bytes], list[Any]]:
        """Return those of some sorted keys that the run has, possibly with others, and their values."""
        tree, prefix, start, stop = self._tree, self._prefix, 0, len(self)
        if stop > MIN_BISECTED_ENTRIES:
            start, stop = self.rank(keys[0]), self.rank(keys[-1] + b"\0")
        if stop - start > ENTRIES_PER_PROBE * len(keys):
            self._effort.spend(LOOKUP * len(keys))
            if not tree.has_values:
                return [key for key in keys if prefix + key in tree], []
            by_key = {key: value for key in keys if (value := tree.get(prefix + key)) is not None}
            return list(by_key), list(by_key.values())
        if self._kept is None:
            return self._read(start, stop)
        return self._kept[0][start:stop], self._kept[1][start:stop]

    def at(self, position: int) -> bytes:
        """Return the key at a position."""
        self._effort.spend(LOOKUP)
        return self._tree.at(self._start + position)[0][len(self._prefix) :]

    def rank(self, key: bytes) -> int:
        """Return the number of lower keys."""
        self._effort.spend(LOOKUP)
        return self._tree.rank(self._prefix + key) - self._start


class Complement(_Ordered):
    """The keys of a run that another, which is a subset, lacks. Where both have equally many keys between two
    bounds they have the same, so a few exceptions among many keys are found by halving.
    """

    def __init__(self, whole: Run, part: Run) -> None:
        self._whole, self._part = whole, part

    def __len__(self) -> int:
        return len(self._whole) - len(self._part)

    def __contains__(self, key: object, /) -> bool:
        return key not in self._part and key in self._whole

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield all keys, in order."""
        ranges = [(0, len(self._whole), 0, len(self._part))]
        while ranges:
            start, stop, part_start, part_stop = ranges.pop()
            if stop - start == part_stop - part_start:
                continue
            if stop - start <= COMPARED_KEYS or part_start == part_stop:
                present = set(keys_in(self._part.between(part_start, part_stop)))
                yield from _lacking(self._whole.between(start, stop), present)
                continue
            middle = (start + stop) // 2
            part_middle = self._part.rank(self._whole.at(middle))
            ranges += (middle, stop, part_middle, part_stop), (start, middle, part_start, part_middle)


class Amended:
    """A set without some of its keys, and with some that it then lacks."""

    def __init__(self, base: KeySet, removed: Listed, added: Listed) -> None:
        self._base, self._removed, self._added = base, removed, added

    def __len__(self) -> int:
        return len(self._base) - len(self._removed) + len(self._added)

    def __contains__(self, key: object, /) -> bool:
        return key in self._added or (key not in self._removed and key in self._base)

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield all keys, in no particular order."""
        return chain(_lacking(self._base.chunks(), self._removed), self._added.chunks())

    def first(self, count: int) -> list[bytes]:
        """Return the `count` lowest keys, in order."""
        kept = filterfalse(self._removed.__contains__, self._base.first(count + len(self._removed)))
        return large_sorted([*islice(kept, count), *self._added.first(count)])[:count]


def in_chunks(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield keys that are in memory, `CHUNK_KEYS` at a time."""
    remaining = iter(keys)
    while chunk := list(islice(remaining, CHUNK_KEYS)):
        yield chunk


def lowest[Item: (bytes, tuple[bytes, bytes])](items: Iterable[Item], count: int) -> list[Item]:
    """Return the `count` lowest items in order. Hold only about as many others at a time."""
    found: list[Item] = []
    remaining = iter(items)
    while count and (batch := list(islice(remaining, max(count, CHUNK_KEYS)))):
        if len(found) == count:
            batch = list(filter(found[-1].__gt__, batch))
        found = large_sorted(found + batch)[:count]
    return found


def keys_in(chunks: Iterable[list[bytes]]) -> Iterator[bytes]:
    """Yield the keys of chunks one by one."""
    return chain.from_iterable(chunks)


def _lacking(chunks: Iterable[list[bytes]], others: Container[bytes]) -> Iterator[list[bytes]]:
    for chunk in chunks:
        yield list(filterfalse(others.__contains__, chunk))


def positions_of(tree: Tree, prefix: bytes, effort: Effort) -> tuple[int, int]:
    """Return the positions [start, stop) of the entries that start with a prefix."""
    if not prefix:
        return 0, len(tree)
    effort.spend(2 * LOOKUP)
    return tree.rank(prefix), tree.rank(span_from(prefix)[1]) if prefix.strip(b"\xff") else len(tree)


def tails(tree: Tree, start: int, stop: int, skipped_bytes: int, effort: Effort) -> Iterator[list[bytes]]:
    """Yield the entries at the positions [start, stop) without their first bytes, one leaf at a time."""
    for entries, _ in tree.spans(start, stop):
        effort.spend(len(entries))
        yield [entry[skipped_bytes:] for entry in entries] if skipped_bytes else entries


def collected(chunks: Iterable[list[bytes]], effort: Effort) -> Listed:
    """Return the keys of chunks, which may repeat them."""
    found = Listed()
    for chunk in chunks:
        effort.hold(len(chunk))
        found.update(chunk)
    return found


def listed(keys: KeySet, effort: Effort) -> Listed:
    """Return a set in memory."""
    if isinstance(keys, Listed):
        return keys
    effort.hold(len(keys))
    effort.expect(len(keys))
    return Listed(keys_in(keys.chunks()))


def in_order(keys: KeySet, effort: Effort) -> list[bytes]:
    """Return the keys of a set, sorted."""
    if not isinstance(keys, Listed):
        effort.hold(len(keys))
    found = [key for chunk in keys.chunks() for key in chunk]
    return found if isinstance(keys, _Ordered) else large_sorted(found)


def intersection(one: KeySet, other: KeySet, effort: Effort) -> Listed:
    """Return the keys that two sets share, at a cost that follows the smaller."""
    read, probed = sorted((one, other), key=len)
    if not isinstance(probed, Listed) and len(read) * LOOKUP > len(probed):
        read, probed = probed, listed(read, effort)
    effort.expect(len(read) * (1 if isinstance(probed, Listed) else LOOKUP))
    found = Listed()
    for chunk in read.chunks():
        effort.spend(len(chunk) if isinstance(read, Listed) else 0)
        found.update(filter(probed.__contains__, chunk))
    return found


def without(keys: KeySet, subset: KeySet, effort: Effort) -> KeySet:
    """Return a set without some of its keys."""
    if not subset:
        return keys
    if isinstance(keys, Run) and isinstance(subset, Run):
        return Complement(keys, subset)
    removed = listed(subset, effort)
    if not isinstance(keys, Listed):
        return Amended(keys, removed, Listed())
    effort.spend(len(keys))
    return Listed(keys_in(_lacking(keys.chunks(), removed)))
