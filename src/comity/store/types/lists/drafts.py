"""The script forms of lists, which job queues use at both ends."""

from collections.abc import Callable
from functools import partial
from itertools import chain

import msgspec

from comity.store.compat.replies import ZERO
from comity.store.script_forms import (
    MAX_DRAFT_BYTES,
    UNCHANGED,
    Commands,
    Draft,
    Reply,
    ScriptForm,
)
from comity.store.values.tree import Tree
from comity.store.values.value import LIST, Value

READ_AHEAD_ELEMENTS = 32
"""Pops copy this many elements at a time from the list's tree."""
MAX_SEARCHED_ELEMENTS = 128
"""The length limit of a list that the prediction of LREM searches."""
MAX_MOVED_BYTES = 128
"""The size limit of an element that the prediction of RPOPLPUSH moves, and so adds to the log."""
MIN_TRIMMED_POPS = 3
"""Fewer pops cost less than one LTRIM."""
MAX_REWRITTEN_ELEMENTS_PER_WRITE = 8
"""The limit on the elements that `_list_writes` logs, some of which the list may have had before."""


class _List(msgspec.Struct):
    """The model of a list: a range of the tree that it had before the deferred writes, and copies of the
    elements on either side of that range.
    """

    tree: Tree | None
    start: int
    stop: int
    head: list[bytes] = []
    """The elements before the range. As in `tail`, the outermost comes last."""
    tail: list[bytes] = []

    def length(self) -> int:
        return len(self.head) + self.stop - self.start + len(self.tail)

    def end(self, left: bool) -> list[bytes]:
        """Return `head` or `tail`, after moving elements into it if it is empty."""
        end = self.head if left else self.tail
        if not end:
            self._extend_inwards(left, READ_AHEAD_ELEMENTS)
        return end

    def whole(self, left: bool) -> list[bytes]:
        """Move all elements into `head` or `tail`, and return it."""
        while self.start < self.stop or (self.tail if left else self.head):
            self._extend_inwards(left, MAX_SEARCHED_ELEMENTS)
        return self.head if left else self.tail

    def _extend_inwards(self, left: bool, count: int) -> None:
        """Move up to `count` elements to one end: from the range, or else from the other end."""
        end, other = (self.head, self.tail) if left else (self.tail, self.head)
        if self.tree is None or self.start == self.stop:
            end[:0] = reversed(other[:count])
            del other[:count]
        elif left:
            start, self.start = self.start, min(self.start + count, self.stop)
            end[:0] = reversed(self.tree.span_values(start, self.start))
        else:
            stop, self.stop = self.stop, max(self.stop - count, self.start)
            end[:0] = self.tree.span_values(self.stop, stop)


def _list(draft: Draft) -> _List | None:
    """Return the model of a list, a new empty one for a missing key, or None if there is no model."""
    value = draft.content
    if type(value) is _List:
        return value
    if value is None:
        return _List(None, 0, 0)
    if type(value) is not Value or value.kind is not LIST:
        return None
    count = len(value.trees[0])
    if value.rows.content_bytes > count * MAX_DRAFT_BYTES:
        return None  # Reading ahead would load megabytes.
    model = draft.content = _List(value.trees[0], 0, count)
    return model


def _length(draft: Draft, args: list[bytes]) -> Reply | None:
    """Answer LLEN."""
    model = _list(draft)
    return None if model is None else model.length()


def _push(left: bool, draft: Draft, args: list[bytes]) -> Reply | None:
    """Answer LPUSH or RPUSH."""
    model = _list(draft)
    if model is None:
        return None
    (model.head if left else model.tail).extend(args[2:])
    draft.content = model
    return model.length()


def _pop(
    left: bool, draft: Draft, args: list[bytes], max_bytes: int = MAX_DRAFT_BYTES
) -> tuple[bytes] | None:
    """Answer LPOP or RPOP without a count, if the list exists and the element has at most `max_bytes`."""
    if len(args) > 2 or draft.content is None or (model := _list(draft)) is None:
        return None
    end = model.end(left)
    if len(end[-1]) > max_bytes:
        return None
    element = end.pop()
    if not (end or model.length()):
        draft.content = None
    return (element,)


def _remove(draft: Draft, args: list[bytes]) -> Reply | None:
    """Answer an LREM of one element from a short list."""
    model = _list(draft)
    if model is None or args[2] not in (b"1", b"-1") or model.length() > MAX_SEARCHED_ELEMENTS:
        return None
    elements = model.whole(left=args[2] == b"-1")  # The search starts at the other end.
    try:
        elements.remove(args[3])
    except ValueError:
        return UNCHANGED
    if not elements:
        draft.content = None
    return 1


def _move_tail_to_head(
    draft_of: Callable[[bytes], Draft], args: list[bytes]
) -> tuple[Reply, Commands] | None:
    """Answer RPOPLPUSH, if the source exists."""
    source = draft_of(args[1])
    if source.content is None or args[1] == args[2]:  # On one list, the order of the halves matters.
        return None
    target, popping = draft_of(args[2]), [b"RPOP", args[1]]
    if _list(target) is None or (reply := _pop(False, source, popping, MAX_MOVED_BYTES)) is None:
        return None
    pushing = [b"LPUSH", args[2], reply[0]]
    _push(True, target, pushing)
    return reply, [pushing, popping]


def _list_writes(key: bytes, draft: Draft) -> Commands:
    """Return commands that turn the list as it was before the deferred writes into its model."""
    model, first, count = draft.content, draft.writes[0], len(draft.writes)
    if count >= MIN_TRIMMED_POPS and len(first) == 2 and draft.writes.count(first) == count:  # Equal pops.
        start, last = (count, -1) if first[0].upper() == b"LPOP" else (0, -count - 1)
        return [[b"LTRIM", key, b"%d" % start, b"%d" % last]]
    if model is None or not (model.head or model.tail or model.length() < len(model.tree)):
        return draft.writes  # They may cancel out, and WATCH must still notice them.
    head, tail = model.head, model.tail
    if len(head) + len(tail) > MAX_REWRITTEN_ELEMENTS_PER_WRITE * len(draft.writes):
        return draft.writes
    if sum(map(len, head + tail)) > sum(map(len, chain.from_iterable(draft.writes))):
        return draft.writes  # The size limit of a batch counts only the original writes.
    if model.tree is None:  # The list was missing or has been emptied, so it has no TTL.
        return [[b"DEL", key], [b"RPUSH", key, *reversed(head), *tail]]
    if model.start == model.stop:  # Trimming first would delete the key and its TTL.
        return [[b"RPUSH", key, *reversed(head), *tail], [b"LTRIM", key, b"%d" % len(model.tree), b"-1"]]
    commands = [[b"LTRIM", key, b"%d" % model.start, b"%d" % (model.stop - 1)]]
    commands += [[name, key, *end] for name, end in ((b"LPUSH", head), (b"RPUSH", tail)) if end]
    return commands


_NULLS = (b"$-1\r\n", b"*-1\r\n", b"_\r\n")

LLEN = ScriptForm(_length)
LPUSH = ScriptForm(partial(_push, True), merge=_list_writes)
RPUSH = ScriptForm(partial(_push, False), merge=_list_writes)
LPOP = ScriptForm(partial(_pop, True), merge=_list_writes, unchanged_replies=_NULLS)
RPOP = ScriptForm(partial(_pop, False), merge=_list_writes, unchanged_replies=_NULLS)
LREM = ScriptForm(_remove, merge=_list_writes, unchanged_replies=(ZERO,))
LMOVE = ScriptForm(unchanged_replies=_NULLS)
RPOPLPUSH = ScriptForm(predict_move=_move_tail_to_head, unchanged_replies=_NULLS)
