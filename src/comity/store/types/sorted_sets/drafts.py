"""The script forms of sorted sets."""

from __future__ import annotations

from functools import partial
from itertools import chain
from operator import itemgetter

import msgspec

from comity.store.compat.arguments import recurring_integer
from comity.store.script_forms import (
    EMPTY_ARRAY,
    UNCHANGED,
    Commands,
    Draft,
    Reply,
    ScriptForm,
    count_elements,
)
from comity.store.types.elements import MAX_DIGITS, member_key
from comity.store.values.tree import Tree
from comity.store.values.value import SORTED_SET, Value

_MAX_EXACT_DIGITS = 15
"""A float holds any integer with this many digits exactly."""


class _Scores(msgspec.Struct):
    """The model of a sorted set."""

    members: Tree | None
    """The scores before the deferred writes, by `member_key`, or None if the key was missing."""
    known: dict[bytes, float]
    """The current scores of the members that have been used since."""


def _zadd(draft: Draft, args: list[bytes]) -> Reply | None:
    if len(args) != 4 or not args[2].isdigit() or len(args[2]) > _MAX_EXACT_DIGITS:
        return None
    scores, member, score = draft.content, args[3], float(args[2])
    if type(scores) is not _Scores:
        if scores is not None and (type(scores) is not Value or scores.kind is not SORTED_SET):
            return None
        scores = draft.content = _Scores(None if scores is None else scores.trees[0], {})
    old = scores.known.get(member)
    if old is None and scores.members is not None:
        old = scores.members.get(member_key(member))
    scores.known[member] = score
    return 1 if old is None else UNCHANGED if old == score else 0


def _zrangebyscore(draft: Draft, args: list[bytes]) -> Reply | None:
    """Answer a query of a missing key, such as a job queue's search for delayed jobs that are due."""
    if draft.content is not None or not (len(args) == 4 or (len(args) == 7 and args[4] == b"LIMIT")):
        return None
    if not (args[2].isdigit() and args[3].isdigit() and len(args[2]) + len(args[3]) <= MAX_DIGITS):
        return None
    for text in args[5:]:
        recurring_integer(text)
    return EMPTY_ARRAY


def _sorted_set_writes(key: bytes, draft: Draft) -> Commands:
    return [[b"ZADD", key, *chain.from_iterable(map(itemgetter(2, 3), draft.writes))]]


ZADD = ScriptForm(_zadd, merge=_sorted_set_writes)
ZCARD = ScriptForm(partial(count_elements, SORTED_SET))
ZRANGEBYSCORE = ScriptForm(_zrangebyscore)
ZPOP = ScriptForm(unchanged_replies=(b"*0\r\n",))
