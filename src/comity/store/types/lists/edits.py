"""Turns the recorded edits of a list into client commands.

No command inserts or removes at a position. For those edits, LSET first writes a unique marker there, which
LINSERT and LREM then find.
"""

from collections.abc import Iterator

from comity.store.types.data_type import CannotEditError, Edited, Words
from comity.store.types.element_transfer import chunks
from comity.store.values.journal import Action, Edit

SEARCHES_PER_COPY = 200
"""Copying a list costs about as much as searching all of it this many times."""


def edit_commands(edited: Edited) -> Iterator[Words]:
    """See `DataType.edit_commands`."""
    key, marker, length = edited.key, edited.marker, edited.old_length
    edits, budget = _joined(edited.journal.edits), SEARCHES_PER_COPY * length
    for at, (action, _, _, position, value) in enumerate(edits):
        index = b"%d" % position
        if action is Action.REPLACE:
            yield b"LSET", key, index, value
        elif action is Action.INSERT:
            if position == 0:
                yield from ((b"LPUSH", key, *chunk) for chunk in chunks(reversed(value), 1))
            elif position == length:
                yield from ((b"RPUSH", key, *chunk) for chunk in chunks(value, 1))
            else:
                budget -= position * len(value) + 10 * len(edits)
                yield b"LSET", key, index, marker
                yield from ((b"LINSERT", key, b"BEFORE", marker, element) for element in value)
                final = _final_position(position + len(value), edits[at + 1 :])
                displaced = b"" if final is None else edited.value.trees[0].at(final)[1]
                yield b"LSET", key, b"%d" % (position + len(value)), displaced
            length += len(value)
        else:
            after = length - position - value
            if position == 0:
                yield b"LTRIM", key, b"%d" % value, b"-1"
            elif after == 0:
                yield b"LTRIM", key, b"0", b"%d" % (position - 1)
            else:
                budget -= min(position, after)
                yield from ((b"LSET", key, b"%d" % each, marker) for each in range(position, length - after))
                yield b"LREM", key, b"%d" % (value if position < after else -value), marker
            length -= value
        if budget < 0:
            raise CannotEditError


def _joined(edits: list[Edit]) -> list[Edit]:
    """Join consecutive edits of adjacent elements. The value of an insertion becomes a list of elements."""
    joined: list[Edit] = []
    for edit in edits:
        if edit.action is not Action.INSERT:
            joined.append(edit)
        elif (
            joined
            and joined[-1].action is Action.INSERT
            and 0 <= (offset := edit.number - joined[-1].number) <= len(joined[-1].value)
        ):
            joined[-1].value.insert(offset, edit.value)
        else:
            joined.append(edit._replace(value=[edit.value]))
        while len(joined) > 1 and _are_adjacent_cuts(first := joined[-2], second := joined[-1]):
            joined[-2:] = [second._replace(value=first.value + second.value)]
    return joined


def _are_adjacent_cuts(first: Edit, second: Edit) -> bool:
    are_cuts = first.action is Action.CUT and second.action is Action.CUT
    return are_cuts and bool(0 <= first.number - second.number <= second.value)


def _final_position(position: int, edits: list[Edit]) -> int | None:
    """Return where an element is after some joined edits, or None if they remove it."""
    for action, _, _, start, value in edits:
        if start <= position and action is Action.INSERT:
            position += len(value)
        elif start <= position and action is Action.CUT:
            if position < start + value:
                return None
            position -= value
    return position
