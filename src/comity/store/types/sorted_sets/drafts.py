"""The script forms of sorted sets."""

import math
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
from comity.store.types.elements import member_key
from comity.store.types.sorted_sets.order import parse_score_bounds, sortable_score
from comity.store.values.value import SORTED_SET, Value

_MAX_EXACT_DIGITS = 15
"""A float holds any integer with this many digits exactly."""


class _Scores(msgspec.Struct):
    """The model of a sorted set."""

    stored: Value | None
    """The sorted set before the deferred writes, or None if the key was missing."""
    known: dict[bytes, float]
    """The current scores of the members that have been used since."""
    lowest: float = math.inf
    """A lower bound on the scores in `known`."""


def _zadd(draft: Draft, args: list[bytes]) -> Reply | None:
    if len(args) != 4 or not args[2].isdigit() or len(args[2]) > _MAX_EXACT_DIGITS:
        return None
    scores, member, score = draft.content, args[3], float(args[2])
    if type(scores) is not _Scores:
        if scores is not None and (type(scores) is not Value or scores.kind is not SORTED_SET):
            return None
        scores = draft.content = _Scores(scores, {})
    old = scores.known.get(member)
    if old is None and scores.stored is not None:
        old = scores.stored.trees[0].get(member_key(member))
    scores.known[member], scores.lowest = score, min(scores.lowest, score)
    return 1 if old is None else UNCHANGED if old == score else 0


def _zrangebyscore(draft: Draft, args: list[bytes]) -> Reply | None:
    """Answer a query that ends below all scores, such as a job queue's search for jobs that are due."""
    if not (len(args) == 4 or (len(args) == 7 and args[4].upper() == b"LIMIT")):
        return None
    for text in args[5:]:
        recurring_integer(text)
    stored, (_, stop) = draft.content, parse_score_bounds(draft.format, args[2], args[3])
    if type(stored) is _Scores:
        if sortable_score(stored.lowest) < stop:
            return None
        stored = stored.stored
    if stored is None:
        return EMPTY_ARRAY
    is_empty = type(stored) is Value and stored.kind is SORTED_SET and not stored.trees[1].rank(stop)
    return EMPTY_ARRAY if is_empty else None


def _sorted_set_writes(key: bytes, draft: Draft) -> Commands:
    return [[b"ZADD", key, *chain.from_iterable(map(itemgetter(2, 3), draft.writes))]]


ZADD = ScriptForm(_zadd, merge=_sorted_set_writes)
ZCARD = ScriptForm(partial(count_elements, SORTED_SET))
ZRANGEBYSCORE = ScriptForm(_zrangebyscore)
ZPOP = ScriptForm(unchanged_replies=(b"*0\r\n",))
