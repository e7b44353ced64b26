"""Turns further copies of a large collection into patches, in migrations into or out of an external backend.

A backend records no edits, so each copy is compared with the previous one. Writing and verifying a long queue
again after each change would outlast every freeze.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice, zip_longest
from typing import NamedTuple, cast

import msgspec

from comity.node.groups.internal_requests import size_of
from comity.store.commands.migration import IMPORT_PART, Part
from comity.store.commands.patches import LARGE_BYTES, PATCH, Patch
from comity.store.values.journal import Action, Edit
from comity.store.values.value import KINDS

MAX_KEPT_BYTES = 64 << 20
"""The total size of the remembered copies. The latest one is kept whatever its size."""
MAX_PATCH_BYTES, MAX_PATCH_EDITS = 1 << 20, 20_000

Commands = list[list[bytes]]


class Content(NamedTuple):
    """A collection, regardless of its division into parts. `trees` has the keys and values of each tree."""

    expires: bytes
    kind: int
    metadata: object
    order: bytes
    trees: dict[int, tuple[list[bytes], list[object]]]

    def entries(self, tree: int) -> dict[bytes, object]:
        """Return the elements of a tree that has keys."""
        return dict(zip_longest(*self.trees.get(tree, ((), ()))))


def content_of(commands: Commands) -> Content | None:
    """Return the collection that copy commands store, or None if they do something else."""
    if any(args[0] != IMPORT_PART for args in commands):
        return None
    try:
        parts = [msgspec.msgpack.decode(args[3], type=Part) for args in commands]
    except msgspec.MsgspecError:
        return None
    content = Content(commands[0][2], parts[0].kind, parts[0].facts, parts[0].order, {})
    for number, keys, values in (run for part in parts for run in part.trees):
        all_keys, all_values = content.trees.setdefault(number, ([], []))
        all_keys += keys
        all_values += values
    return content


class TargetCopies:
    """What the targets hold of the large collections that have changed during a migration."""

    def __init__(self) -> None:
        self._copies: OrderedDict[bytes, Commands] = OrderedDict()
        self._size = 0

    def remember(self, key: bytes, commands: Commands) -> None:
        """Record that a key's target holds what these commands would store."""
        self.forget([key])
        if commands[0][0] == IMPORT_PART and (size := size_of(commands)) > LARGE_BYTES:
            while self._copies and self._size + size > MAX_KEPT_BYTES:
                self.forget([next(iter(self._copies))])
            self._copies[key] = commands
            self._size += size

    def forget(self, keys: Iterable[bytes]) -> None:
        """Have these keys copied in full the next time."""
        for key in keys:
            self._size -= size_of(self._copies.pop(key, []))

    def patch_for(self, key: bytes, commands: Commands) -> list[bytes] | None:
        """Return a COMITY.PATCH with the effect of `commands`, or None if those must be sent. The caller must
        `forget` the key unless the patch succeeds.
        """
        if (before := self._copies.get(key)) is None:
            return None
        self.forget([key])
        old, new = content_of(before), content_of(commands)
        if old is None or new is None or old.kind != new.kind:
            return None
        if KINDS[new.kind].is_sequence:
            had, has = old.trees[0][1], new.trees[0][1]
            length, found = len(had), _list_edits(had, has, 0)
        else:
            length, found = 0, _keyed_edits(old, new)
        edits = list(islice(found, MAX_PATCH_EDITS + 1))
        patch = msgspec.msgpack.encode(Patch(new.kind, new.metadata, False, length, edits, new.order))
        if len(edits) > MAX_PATCH_EDITS or len(patch) > min(MAX_PATCH_BYTES, size_of(commands) // 2):
            return None
        self.remember(key, commands)
        return [PATCH, key, new.expires, patch]


def _keyed_edits(old: Content, new: Content) -> Iterator[Edit]:
    """Yield the edits between two collections other than lists. A hash field has its expiry time with it."""
    has_ttls = KINDS[new.kind].has_field_ttls
    old_times, new_times = (old.entries(1), new.entries(1)) if has_ttls else ({}, {})
    for tree in [0] if has_ttls else sorted({*old.trees, *new.trees}):
        if old.trees.get(tree) == new.trees.get(tree) and old_times == new_times:
            continue
        had, has = old.entries(tree), new.entries(tree)
        for key, element in has.items():
            if key not in had or had[key] != element or old_times.get(key) != new_times.get(key):
                yield Edit(Action.PUT, tree, key, cast("int", new_times.get(key, 0)), element)
        yield from (Edit(Action.REMOVE, tree, key, 0, None) for key in had if key not in has)


def _list_edits(old: list[object], new: list[object], offset: int) -> Iterator[Edit]:
    """Yield the edits, from right to left, that turn the elements `old` at position `offset` into `new`.

    The common run around the middle of `old` stays, and both sides of it are compared in the same way.
    """
    start = end = len(old) // 2
    if not old or (found := _nearest(new, old[start], start)) is None:
        if old:
            yield Edit(Action.CUT, 0, b"", offset, len(old))
        yield from (Edit(Action.INSERT, 0, b"", at, element) for at, element in enumerate(new, offset))
        return
    shift = found - start
    while min(start, start + shift) > 0 and old[start - 1] == new[start + shift - 1]:
        start -= 1
    limit = min(len(old), len(new) - shift)
    while end < limit and old[end] == new[end + shift]:
        end += 1
    yield from _list_edits(old[end:], new[end + shift :], offset + end)
    yield from _list_edits(old[:start], new[: start + shift], offset)


def _nearest(elements: list[object], wanted: object, position: int) -> int | None:
    """Return the index of the occurrence of `wanted` that is nearest to `position`, if there is one."""
    found = []
    with suppress(ValueError):
        found.append(elements.index(wanted, position))
    with suppress(ValueError):
        earlier = elements[:position][::-1]
        found.append(len(earlier) - 1 - earlier.index(wanted))
    return min(found, key=lambda index: abs(index - position), default=None)
