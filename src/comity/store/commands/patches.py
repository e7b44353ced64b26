"""COMITY.PATCH, which applies edits to the copy of a large value, and the sender that produces it.

Nodes send the command from format 8 on, in migrations and in commands that span groups. Clients cannot.
"""

from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, TypeGuard

import msgspec

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.commands.migration import MALFORMED, PART_BYTES, copy_events, stores_copy
from comity.store.compat.arguments import integer
from comity.store.engines.layout import EXPIRES_MS, VALUE
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.values.field_ttl import deadline_of, set_deadline
from comity.store.values.journal import Action, Edit, Journal
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.tree import Tree
from comity.store.values.value import KINDS, Value

PATCH = b"COMITY.PATCH"

LARGE_BYTES = 32 << 10
"""Collections up to this size are always sent whole."""

PATCH_MISMATCH_ERROR = (
    b"TRYAGAIN the value changed while the command was running: nothing was done; try again"
)


class Patch(msgspec.Struct, array_like=True, omit_defaults=True):
    """A batch of edits to a collection, with what the receiver needs to check that they apply to its copy."""

    kind: int
    """The collection's type number; see `Kind`."""
    facts: Any
    """The collection's type-specific metadata after the edits; see `Value`."""
    first: bool
    """Whether the edits apply to an empty value that replaces whatever the key holds."""
    length: int
    """The length that a list must have before the edits."""
    edits: list[Edit]
    order: bytes = b""
    """The `Value.order` after all edits."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Patch).decode


def is_large(data: Any) -> TypeGuard[Value]:
    """Return whether a key's value is a collection so large that it should be sent in pieces rather than
    whole.
    """
    return data.__class__ is Value and data.rows.collection_id != 0 and data.weight > LARGE_BYTES


def field_deadlines_ms(encoded_patch: bytes) -> list[int]:
    """Return the expiry times of the hash fields in an encoded `Patch`."""
    patch = _decode(encoded_patch)
    return [edit.number for edit in patch.edits] if KINDS[patch.kind].has_field_ttls else []


def _edit_bytes(edit: Edit) -> int:
    return ENTRY_BYTES + len(edit.key) + (len(edit.value) if edit.value.__class__ is bytes else 0)


def _length_change(edit: Edit) -> int:
    """Return by how much an edit changes the length of a list."""
    return -int(edit.value) if edit.action is Action.CUT else int(edit.action is Action.INSERT)


def _put_edit(value: Value, tree: int, key: bytes, element: Any) -> Edit:
    return Edit(Action.PUT, tree, key, deadline_of(value, key) if value.kind.has_field_ttls else 0, element)


class PatchSender:
    """Builds the patches that keep a remote copy of one collection up to date: its elements in chunks, and
    the edits made meanwhile.

    A hash field always travels with its value and its expiry time, because the receiver reclaims expired
    fields by its own clock.
    """

    def __init__(self, value: Value, *, copied: bool) -> None:
        """Start recording edits. `copied` says whether the receiver already has the whole value."""
        self.collection_id = value.rows.collection_id
        self.all_elements_sent = copied
        """Whether every element is already at the receiver or in a patch returned by `commands`."""
        self._is_first_patch = not copied
        self._remote_length = len(value.trees[0]) if copied else 0
        """The length of the remote copy's first tree, once it has applied all patches built so far."""
        self._next_tree_index, self._next_key = 0, b""
        self._journals = value.rows.rows.journals
        self._journal = self._journals[self.collection_id] = Journal(value.element_count, self._remote_length)

    def is_tracking(self, data: Any) -> bool:
        """Return whether `data` is the collection being tracked, and all its edits were recorded."""
        return (
            data.__class__ is Value
            and data.rows.collection_id == self.collection_id
            and self._journals.get(self.collection_id) is self._journal
            and not self._journal.overflowed
        )

    def close(self) -> None:
        """Stop recording edits."""
        if self._journals.get(self.collection_id) is self._journal:
            del self._journals[self.collection_id]

    def commands(self, key: bytes, value: Value, expires_ms: int) -> list[list[bytes]]:
        """Return COMITY.PATCH commands with all edits since the last call and, while the initial copy is
        unfinished, the next chunk of elements.
        """
        journal = self._journal
        edits = [*journal.edits, *self._changed_keys(value)]
        if not self.all_elements_sent:
            # The chunk grows with the edits, so that the copy overtakes a writer that appends.
            edits += self._next_chunk(value, journal.edit_count)
        if not value.kind.is_sequence:
            edits.sort(key=lambda edit: edit.action)  # Removals go last: an empty value would be deleted.
        journal.reset(value.element_count)
        commands = []
        for batch in _batches(edits):
            patch = Patch(value.kind.number, value.metadata, self._is_first_patch, self._remote_length, batch)
            patch.order = value.order
            commands.append([PATCH, key, b"%d" % expires_ms, _encode(patch)])
            self._is_first_patch = False
            self._remote_length += sum(map(_length_change, batch))
        return commands

    def _changed_keys(self, value: Value) -> Iterator[Edit]:
        changed = self._journal.changed_keys
        if value.kind.has_field_ttls:  # Tree 1 has the expiry times by field, and tree 2 is an index of it.
            changed = {(0, key): None for number, key in changed if number < 2}
        for number, key in changed:
            tree = value.trees[number]
            if key in tree:
                yield _put_edit(value, number, key, tree.get(key) if tree.has_values else None)
            else:
                yield Edit(Action.REMOVE, number, key, 0, None)

    def _next_chunk(self, value: Value, extra: int) -> list[Edit]:
        """Return the next unsent elements: `extra` of them, and about `PART_BYTES` more."""
        chunk: list[Edit] = []
        size = 0
        for edit in self._unsent_elements(value):
            if size >= PART_BYTES:
                self._next_tree_index, self._next_key = edit.tree, edit.key
                break
            chunk.append(edit)
            if len(chunk) > extra:
                size += _edit_bytes(edit)
        else:
            self.all_elements_sent = True
        self._journal.copied_elements += len(chunk)
        return chunk

    def _unsent_elements(self, value: Value) -> Iterator[Edit]:
        if value.kind.is_sequence:
            start = self._journal.copied_elements
            elements = (element for _, values in value.trees[0].spans(start) for element in values)
            for position, element in enumerate(elements, start):
                yield Edit(Action.INSERT, 0, b"", position, element)
            return
        for number in range(self._next_tree_index, 1 if value.kind.has_field_ttls else len(value.trees)):
            tree = value.trees[number]
            for keys, values in tree.spans(
                tree.rank(self._next_key) if number == self._next_tree_index else 0
            ):
                for key, element in zip_longest(keys, values):
                    yield _put_edit(value, number, key, element)


def _batches(edits: list[Edit]) -> Iterator[list[Edit]]:
    """Split edits into batches of about `PART_BYTES`. There is always one, which may be empty."""
    start = size = 0
    for at, edit in enumerate(edits):
        if size >= PART_BYTES:
            yield edits[start:at]
            start, size = at, 0
        size += _edit_bytes(edit)
    yield edits[start:]


def _is_valid(patch: Patch) -> bool:
    """Return whether every edit suits the type of the value and, in a list, stays within its bounds."""
    kind = KINDS.get(patch.kind)
    if kind is None:
        return False
    if not kind.is_sequence:
        trees = 1 if kind.has_field_ttls else len(kind.valued)
        return all(edit.action <= Action.REMOVE and 0 <= edit.tree < trees for edit in patch.edits)
    length = 0 if patch.first else patch.length
    for edit in patch.edits:
        cuts = edit.action is Action.CUT
        if edit.action < Action.INSERT or edit.value.__class__ is not (int if cuts else bytes):
            return False
        span = int(edit.value if cuts else edit.action is Action.REPLACE)
        if not 0 <= edit.number <= edit.number + span <= length:
            return False
        length += _length_change(edit)
    return True


def _edit_list(tree: Tree, edits: list[Edit]) -> None:
    for action, _, _, position, element in edits:
        if action is Action.INSERT:
            tree.insert(position, element)
        elif action is Action.REPLACE:
            tree.set(position, element)
        else:
            tree.cut(position, position + element)


def _edit_keys(value: Value, edits: list[Edit]) -> None:
    """Apply edits to a collection other than a list."""
    for action, tree, key, expires_ms, element in edits:
        if action is Action.PUT:
            value.trees[tree].put(key, element)
        else:
            value.trees[tree].remove(key)
        if value.kind.has_field_ttls:
            set_deadline(value, key, expires_ms)


def _patch_applies(ctx: CommandContext, key: bytes, patch: Patch) -> bool:
    """Return whether the key holds a value that the patch can apply to: one of the same type and, for a list,
    the expected length. The key may have expired, or missed a patch.
    """
    cell = ctx.cell(key)
    value = None if cell is None else cell[VALUE]
    if value is not None and (value.__class__ is not Value or value.kind.number != patch.kind):
        return False
    if KINDS[patch.kind].is_sequence:
        return patch.length == (0 if value is None else len(value.trees[0]))
    return value is not None


@stores_copy
def apply_patch(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.PATCH key expires patch: apply edits to a collection and set its expiry time (0 for none)."""
    try:
        patch = _decode(args[3])
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    if not _is_valid(patch):
        raise CommandError(MALFORMED)
    key, expires_ms, kind = args[1], integer(args[2]), KINDS[patch.kind]
    if 0 < expires_ms <= ctx.now_ms:
        ctx.delete(key)
        return OK
    if patch.first:
        ctx.delete(key)
    elif not _patch_applies(ctx, key, patch):
        raise CommandError(PATCH_MISMATCH_ERROR)
    value = ctx.for_update(key, kind)
    if kind.is_sequence:
        _edit_list(value.trees[0], patch.edits)
    else:
        _edit_keys(value, patch.edits)
        ctx.field_ttls_set += len(patch.edits)
    if not kind.has_field_ttls:  # `CommandContext.save` maintains the metadata of a hash.
        value.metadata = patch.facts
    value.order = patch.order
    ctx.save(key, value)
    cell = ctx.cell(key)
    if cell is not None and cell[EXPIRES_MS] != expires_ms:
        ctx.put(key, value, expires_ms)
    ctx.signal_ready(key)
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.PATCH key expires patch", 4, "write internal", apply_patch, "comity", "7.0.0",
        "Apply edits that were made to a copy of a value", key=(1, 1, 1), min_format=FIRST, event=copy_events,
    ),
)
# fmt: on
