"""The script forms of strings. A string is its own model."""

from comity.store.compat.arguments import INTEGER_MAX, integer, recurring_integer
from comity.store.script_forms import (
    MAX_DRAFT_BYTES,
    MAX_PREDICTED_TTL,
    OK_STATUS,
    Commands,
    Draft,
    Reply,
    ScriptForm,
)

_TTL_OPTIONS = frozenset({b"EX", b"PX", b"ex", b"px"})


def _get(draft: Draft, args: list[bytes]) -> Reply | None:
    data = draft.content
    if data is None:
        return False
    return (data,) if type(data) is bytes and len(data) <= MAX_DRAFT_BYTES else None


def _set(draft: Draft, args: list[bytes]) -> Reply | None:
    if len(args) == 3 or (
        len(args) == 5 and args[3] in _TTL_OPTIONS and 0 < recurring_integer(args[4]) < MAX_PREDICTED_TTL
    ):
        draft.content = args[2]
        return OK_STATUS
    return None


def _incr(draft: Draft, args: list[bytes]) -> Reply | None:
    data = b"0" if draft.content is None else draft.content
    if type(data) is not bytes or (total := integer(data) + 1) > INTEGER_MAX:
        return None
    draft.content = b"%d" % total
    return total


def _counter_writes(key: bytes, draft: Draft) -> Commands:
    return [[b"INCRBY", key, b"%d" % len(draft.writes)]]


GET = ScriptForm(_get)
SET = ScriptForm(_set, overwrite_length=3)
INCR = ScriptForm(_incr, merge=_counter_writes)
